"""The inventory rebuilds every workload that a fact concerns."""

from ipaddress import ip_address

from meshnet.containers import selectors
from meshnet.features.endpoints import Entry
from meshnet.features.policy import POD, PodFact, messages, model
from meshnet.features.policy.engine.inventory import Inventory
from meshnet.features.policy.messages import PortFact
from meshnet.features.policy.updates import (
    parse_update,
)
from support.networkpolicy.overlay import PEERS, SETTINGS, pack_slot

ADDRESS = "10.0.2.1"


def apply(inventory, *fact):
    inventory.apply(parse_update(*fact))
    return dict(inventory.take_changes())


def test_a_port_without_a_record_follows_its_hosts_nickname():
    inventory = Inventory(PEERS["n1"], "")
    apply(
        inventory,
        messages.PORT,
        "port/1",
        PortFact(7, "vethm7", "020000000001", (ADDRESS,), 0, False),
    )
    changed = apply(inventory, messages.HOST, PEERS["n1"], "red")
    assert changed["port/1"].attributes[selectors.HOST] == ("red",)


def test_a_pod_without_a_uid_follows_its_object_after_another_record_has_listed_its_address():
    inventory = Inventory(PEERS["n1"], SETTINGS.pod_prefix)
    first, second = (f"{PEERS['n2']}/{slot:08x}" for slot in (1, 2))
    record = pack_slot(Entry(f"{SETTINGS.pod_prefix}1", addresses=(ip_address(ADDRESS),)))
    for key, value in ((first, record), (second, record), (second, None)):
        apply(inventory, messages.ENDPOINT, key, value)
    changed = apply(inventory, POD, "uid", PodFact("x", "a", addresses=(ADDRESS,)))
    assert changed[first].name == "x/a"
    assert model.NAMESPACE not in apply(inventory, POD, "uid", None)[first].attributes
