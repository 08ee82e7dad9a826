"""Maps the oracle's clusters onto a mesh: the nodes' overlay addresses, and the engine's facts."""

import copy
import json
from collections.abc import Iterator
from ipaddress import ip_address, ip_network

from meshnet.containers.labels import POD_NAME, POD_NAMESPACE, POD_UID
from meshnet.features.endpoints import Entry
from meshnet.features.endpoints.entry import pack_entry
from meshnet.features.policy import NAMESPACE, NETWORK_POLICY, NODE, POD, Fact, PodFact
from meshnet.features.policy.messages import PortFact, SettingsFact
from meshnet.ids import PeerName
from support.networkpolicy import kinds
from support.networkpolicy.cases import NODES, Object
from support.networkpolicy.oracle import Cluster, is_allowed

OVERLAY_ADDRESSES = {
    NODES[f"n{number}"][family]: address
    for number in (1, 2)
    for family, address in (("IPv4", f"10.0.0.{number}"), ("IPv6", f"fd00::{number}"))
}
"""Maps each Node's address to the overlay address from which its host reaches pods."""
PEERS = {name: str(PeerName(bytes([int(name[1:])]) * 16)) for name in NODES}
SETTINGS = SettingsFact("meshbr0", True, ("10.0.0.0/16", "fd00::/64"), pod_prefix="port/cni/mesh/")


def is_allowed_on_mesh(
    cluster: Cluster, source: str, destination: str, port: int, protocol: str
) -> bool:
    """Judge a connection like the oracle, except that a node also has an overlay address.

    An ingress ipBlock additionally matches a node by that address, unless it excepts the Node's.
    """
    if is_allowed(cluster, source, destination, port, protocol):
        return True
    if source not in OVERLAY_ADDRESSES:
        return False

    def excepts_node(peer: Object) -> bool:
        excepted = peer.get("ipBlock", {}).get("except", ())
        return any(ip_address(source) in ip_network(each) for each in excepted)

    reduced = copy.copy(cluster)
    reduced.policies = copy.deepcopy(cluster.policies)
    for rule in (rule for each in reduced.policies for rule in each["spec"].get("ingress", ())):
        # An empty list would match every peer, whereas a pod selector matches no node.
        rule["from"] = [{"podSelector": {}} if excepts_node(p) else p for p in rule.get("from", ())]
    return is_allowed(reduced, OVERLAY_ADDRESSES[source], destination, port, protocol)


def pack_slot(entry: Entry) -> str:
    """Return the value of a record's ENDPOINT fact."""
    return ((1).to_bytes(8) + pack_entry(entry)).hex()


def iter_facts(listing: Object, node: str) -> Iterator[Fact]:
    """Yield the facts that the enforcer of ``node`` receives about a cluster."""
    for number, item in enumerate(listing["items"], 1):
        metadata = item["metadata"]
        if item["kind"] == "Namespace":
            yield Fact(NAMESPACE, metadata["name"], tuple(metadata["labels"].items()))
        elif item["kind"] == "NetworkPolicy":
            name = f"{metadata['namespace']}/{metadata['name']}"
            yield Fact(NETWORK_POLICY, name, json.dumps(item["spec"]))
        elif item["kind"] == "Node":
            yield from iter_node_facts(metadata["name"])
        elif needs_sandbox(item):
            yield from iter_pod_facts(item, number, node)


def needs_sandbox(pod: Object) -> bool:
    """Return True if CNI attaches a pod."""
    return not pod["spec"].get("hostNetwork") and pod["status"]["phase"] in ("Pending", "Running")


def iter_node_facts(name: str) -> Iterator[Fact]:
    peer, underlay = PEERS[name], tuple(NODES[name].values())
    overlay = tuple(ip_address(OVERLAY_ADDRESSES[each]) for each in underlay)
    yield Fact(kinds.HOST, peer, name)
    yield Fact(NODE, peer, underlay)
    yield Fact(kinds.ENDPOINT, f"{peer}/{0:08x}", pack_slot(Entry("host", "host", b"", overlay)))


def iter_pod_facts(pod: Object, number: int, node: str) -> Iterator[Fact]:
    """Yield a pod's facts on ``node``. Its UID, slot and bridge port derive from ``number``."""
    metadata, spec, uid = pod["metadata"], pod["spec"], f"uid-{number}"
    addresses = tuple(each["ip"] for each in pod["status"]["podIPs"])
    ports = tuple(
        (port["name"], port.get("protocol", "TCP").lower(), port["containerPort"])
        for container in (*spec["containers"], *spec.get("initContainers", ()))
        for port in container["ports"]
        if "name" in port
    )
    namespace, name, labels = metadata["namespace"], metadata["name"], metadata["labels"]
    yield Fact(POD, uid, PodFact(namespace, name, tuple(labels.items()), ports, addresses))
    identity = ((POD_NAME, name), (POD_NAMESPACE, namespace), (POD_UID, uid))
    id_, mac = f"{SETTINGS.pod_prefix}{number}/eth0", b"\2\0" + number.to_bytes(4)
    entry = Entry(id_, "container", mac, tuple(map(ip_address, addresses)), labels=identity)
    yield Fact(kinds.ENDPOINT, f"{PEERS[spec['nodeName']]}/{number:08x}", pack_slot(entry))
    if spec["nodeName"] == node:
        yield Fact(
            kinds.PORT,
            id_,
            PortFact(100 + number, f"vethm{number}", mac.hex(), addresses, 0, False),
        )
