"""Any journal loads as a roster that survives a rewrite, or raises StateError.

The first byte selects whether the journal starts with the owner. Sized records follow.
"""

import asyncio
from collections.abc import Iterator

from fuzz.plan import Plan, pack_sized
from meshnet.aio.members.service import JOURNAL_NAME, RosterJournal
from meshnet.errors import StateError
from meshnet.testing import MemoryState
from support.rosters import BASE, OWNER, RECOVERY_KEY, build_roster, evict
from support.samples import ALICE, BOB

COVERS = ("meshnet.aio.members.service:RosterJournal.load",)


def check(data: bytes) -> None:
    plan = Plan(data)
    records = [OWNER] if plan.read_int() % 2 else []
    while not plan.exhausted:
        records.append(plan.read_sized())
    asyncio.run(_load(records))


async def _load(records: list[bytes]) -> None:
    state, roster = MemoryState() if records else None, build_roster(())
    if state is not None:
        state.journal_of(JOURNAL_NAME).append(records)
    try:
        await RosterJournal(state, roster).load()
    except StateError as error:
        assert "\n" not in str(error)
        return
    assert records[:1] == [OWNER] or not roster.stored
    await RosterJournal(state, roster).write([], keeps_owner=False)
    await RosterJournal(state, reloaded := build_roster(())).load()
    assert reloaded.records == roster.records


def seeds() -> Iterator[bytes]:
    records = (*BASE, evict(ALICE, BOB.name), evict(RECOVERY_KEY, ALICE.name))
    for count in range(len(records) + 1):
        packed = b"".join(pack_sized(record.raw) for record in records[:count])
        yield from (b"\1" + packed, b"\1" + packed[:-1], b"\0" + packed)
