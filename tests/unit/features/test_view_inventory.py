"""The live view's inventory logs every change of the endpoints, and lists added DNS names."""

import asyncio
from ipaddress import ip_address
from types import SimpleNamespace

from meshnet.features.endpoints import Entry
from meshnet.features.view.facts import NameFact
from meshnet.features.view.inventory import MAX_ADDED_NAMES, Inventory
from support.samples import ALICE


def test_cancelled_refresh_loses_no_change():
    slots = {number.to_bytes(2): b"record" for number in range(1000)}
    table = SimpleNamespace(revision=0, hosts=lambda: [ALICE.name], slots_of=lambda _: dict(slots))
    inventory = Inventory(node=None)

    async def refresh_twice():
        first = asyncio.create_task(inventory._refresh_endpoints(table))
        await asyncio.sleep(0)
        assert first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        await inventory._refresh_endpoints(table)

    asyncio.run(refresh_twice())
    assert sorted(inventory.change_log.get_keys_changed_after(0)) == sorted(inventory.keys())
    assert len(inventory.keys()) == len(slots)


def test_added_names_follow_their_table_up_to_a_limit():
    entries = [Entry("nas", "added", addresses=(ip_address("192.168.1.5"),))]
    table = SimpleNamespace(revision=0, iter_added=lambda: ((None, each) for each in entries))
    inventory = Inventory(node=None)

    def list_names():
        table.revision += 1
        asyncio.run(inventory._refresh_names(table))
        return list(map(inventory.get, inventory.keys()))

    assert list_names() == [NameFact("nas", ("192.168.1.5",))]
    entries.append(entries[0].replaced(addresses=(ip_address("192.168.1.6"),)))
    assert len(list_names()) == 2
    entries += [entries[0].replaced(id=f"nas-{n}") for n in range(MAX_ADDED_NAMES)]
    assert len(list_names()) == MAX_ADDED_NAMES
    entries.clear()
    assert list_names() == []
