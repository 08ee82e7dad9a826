"""The inventory rebuilds every workload that a fact concerns."""

from ipaddress import ip_address

from meshnet.containers import selectors
from meshnet.features.endpoints import Entry
from meshnet.features.policy import NODE, POD, PodFact, model
from meshnet.features.policy.engine.inventory import Inventory
from meshnet.features.policy.messages import PortFact
from meshnet.features.policy.updates import (
    parse_update,
)
from support.networkpolicy import kinds
from support.networkpolicy.overlay import PEERS, SETTINGS, pack_slot

ADDRESS = "10.0.2.1"


def apply(inventory, *fact):
    inventory.apply(parse_update(*fact))
    return dict(inventory.take_changes())


def test_a_port_without_a_record_follows_its_hosts_nickname():
    inventory = Inventory(PEERS["n1"], "")
    apply(
        inventory,
        kinds.PORT,
        "port/1",
        PortFact(7, "vethm7", "020000000001", (ADDRESS,), 0, False),
    )
    changed = apply(inventory, kinds.HOST, PEERS["n1"], "red")
    assert changed["port/1"].attributes[selectors.HOST] == ("red",)


def test_a_pod_without_a_uid_follows_its_object_after_another_record_has_listed_its_address():
    inventory = Inventory(PEERS["n1"], SETTINGS.pod_prefix)
    first, second = (f"{PEERS['n2']}/{slot:08x}" for slot in (1, 2))
    record = pack_slot(Entry(f"{SETTINGS.pod_prefix}1", addresses=(ip_address(ADDRESS),)))
    for key, value in ((first, record), (second, record), (second, None)):
        apply(inventory, kinds.ENDPOINT, key, value)
    changed = apply(inventory, POD, "uid", PodFact("x", "a", addresses=(ADDRESS,)))
    assert changed[first].name == "x/a"
    assert model.NAMESPACE not in apply(inventory, POD, "uid", None)[first].attributes


def test_a_pod_has_its_objects_address_only_while_its_node_has_no_peer_and_no_record_lists_it():
    inventory, workloads = Inventory(PEERS["n1"], SETTINGS.pod_prefix), {}

    def has_address(*fact):
        workloads.update(apply(inventory, *fact))
        return any(each and each.name == "x/old" and each.addresses for each in workloads.values())

    pod = PodFact("x", "old", addresses=(ADDRESS,), node_address="192.0.2.2")
    assert not has_address(POD, "uid", pod)
    assert has_address(NODE, PEERS["n1"], ["192.0.2.1"])
    other = Entry("another", addresses=(ip_address(ADDRESS),))
    assert not has_address(kinds.ENDPOINT, f"{PEERS['n2']}/01", pack_slot(other))
    assert has_address(kinds.ENDPOINT, f"{PEERS['n2']}/01", None)
    assert not has_address(NODE, PEERS["n2"], ["192.0.2.2"])
    assert has_address(NODE, PEERS["n2"], None)
    assert not has_address(POD, "uid", None)
