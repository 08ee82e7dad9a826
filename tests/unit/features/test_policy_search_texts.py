"""A directory of the records that `list_search_texts` finds resolves an end as a full one does."""

from ipaddress import ip_address

import pytest

from meshnet.containers.labels import POD_NAME, POD_NAMESPACE, POD_UID
from meshnet.crdt import Origin
from meshnet.features.endpoints import Entry, Membership, ServiceSummary
from meshnet.features.endpoints.table import EndpointTable
from meshnet.features.policy.native.directory import Directory, list_search_texts
from meshnet.ids import PeerName

PEER = PeerName(bytes(range(16)))
SERVICES = {"/shop/front": ServiceSummary("front", "shop", "", (), (), ())}
POD_LABELS = (POD_NAME, "pod"), (POD_NAMESPACE, "kube"), (POD_UID, "1")
ENTRIES = [
    Entry("host", "host", addresses=(ip_address("10.0.0.1"),)),
    Entry("port/a", "container", names=("Db-1",), labels=(("service", "sql"),), project="shop"),
    Entry("port/4711", "container", addresses=(ip_address("10.0.0.2"), ip_address("fd00::2"))),
    Entry("port/b", "container", memberships=(Membership("/shop/front", "ready", "", ()),)),
    Entry("port/cni/c", "container", labels=POD_LABELS),
]


def load_directory(*texts):
    table, directory = EndpointTable(), Directory(SERVICES)
    for entry in ENTRIES:
        table.apply(table.put(Origin(PEER, 1), entry))
    for entry in table.of(PEER, *texts):
        directory.add(PEER, "rack1", entry)
    return directory


@pytest.mark.parametrize(
    "end",
    [
        *("rack1", "DB-1", " db-1.shop.mesh.internal. ", "db-1@rack1", "sql", "sql.shop", "4711"),
        *("front.shop", "kube/pod", "10.0.0.2", "fd00::2", "service=sql", "host=rack1"),
    ],
)
def test_the_search_keeps_every_workload_that_an_end_names(end):
    expected = load_directory().resolve(end)
    assert {member.peer for member in expected} == {PEER}
    assert load_directory(*list_search_texts(end)).resolve(end) == expected


def test_the_search_skips_the_workloads_with_other_names():
    assert not load_directory(*list_search_texts("db-1", "rack1")).resolve("4711")
