"""Tracks the targets of `meshnet attach` that share a network namespace, and so a bridge port.

The port has one endpoint record, with the names of all its members. Only the command can tell which
members still run, so it lists those as ``sharers`` in each request.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Sequence

from meshnet.errors import MeshError
from meshnet.features.attach.ports import Ports
from meshnet.features.attach.store import AttachRequest, Member
from meshnet.features.endpoints import Entry
from meshnet.features.ipam import to_record_id
from meshnet.linux.attachments import Attachment, read_shared_targets

Members = tuple[Member, ...]


def list_members(attachment: Attachment, stored: AttachRequest, entry: Entry | None) -> Members:
    """Return the members of a port. They are stored only once a second target has attached."""
    names = stored.names or (entry.names if entry else ())
    return stored.members or (Member(attachment.target, names, stored.container),)


def add_member(
    members: Members,
    new: Member,
    own_names: Sequence[str],
    hostnames: Sequence[str],
    sharers: Collection[str],
) -> Members:
    """Add or update ``new``, and drop the members that have exited.

    A member without names keeps its previous ones, or else takes ``own_names``. It also has
    ``hostnames`` in either case.
    """
    by_target = {each.target: each for each in members if each.target in (new.target, *sharers)}
    previous = by_target.get(new.target, Member(new.target))
    names = (*(new.names or previous.names or own_names), *hostnames)
    by_target[new.target] = Member(
        new.target,
        tuple(dict.fromkeys(names)),
        new.container or previous.container,
    )
    return tuple(by_target.values())


def merge_names(names: Sequence[str], before: Members, after: Members) -> tuple[str, ...]:
    """Return a record's names after its members change, keeping those from `meshnet dns add`."""
    replaced = {name for each in before for name in each.names}
    added = [name for name in names if name not in replaced]
    return tuple(dict.fromkeys([*(name for each in after for name in each.names), *added]))


def store_members(stored: AttachRequest, id_: str, members: Members) -> AttachRequest:
    """Record the members of the attachment ``id_``. The first container describes the port."""
    first = next((each for each in members if each.target == id_), None)
    return stored._replace(
        names=first.names if first and stored.names else (),
        from_runtime=first is not None and stored.from_runtime,
        container=next((each.container for each in members if each.container), ""),
        members=members,
    )


async def keep_members(
    port: str, found: Attachment, targets: Collection[str], ports: Ports
) -> Attachment:
    """Remove all members of a port except ``targets``, together with their names."""
    id_, previous = to_record_id(found.id), ports.store.get(found.id)
    entry = ports.endpoints.get(id_) or Entry(id_)
    before = list_members(found, previous, entry)
    if not (members := tuple(each for each in before if each.target in targets)):
        raise ValueError(f"none of the sharers is attached to {port}")
    stored = store_members(previous, found.id, members)
    entry = entry.replaced(
        names=merge_names(entry.names, before, members),
        health=entry.health if stored.container == previous.container else "",
    )
    attachment = found.replaced(target=members[0].target)
    await ports.write(port, attachment, entry)
    await ports.store.put(found.id, stored, ports.ids())
    return attachment


async def apply_offline_detaches(ports: Ports) -> None:
    """Remove the members that `meshnet detach` has detached while the node was stopped."""
    for name, (_, attachment) in list(ports.attached.items()):
        if attachment.is_shared and (targets := await asyncio.to_thread(read_shared_targets, name)):
            members = ports.store.get(attachment.id).members
            if any(each.target not in targets for each in members):
                with contextlib.suppress(MeshError, OSError, ValueError):  # The port has changed.
                    async with ports.updating(name, attachment) as found:
                        await keep_members(name, found, targets, ports)
