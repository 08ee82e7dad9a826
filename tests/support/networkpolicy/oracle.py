"""A reference evaluator of Kubernetes NetworkPolicy, which shares no code with the compiler.

    cluster = Cluster(listing)  # the output of `kubectl get ns,nodes,pods,netpol -A -o json`
    is_allowed(cluster, "shop/web", "shop/db", 5432, "TCP")

An end of a connection is ``NAMESPACE/POD``, a node's name, or an IP address, which stands for its
current holder. README.md lists the rules, their sources, and what the specification leaves open.
"""

from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Any, NamedTuple

Object = dict[str, Any]
Address = IPv4Address | IPv6Address
Ports = tuple[str, int, int]  # protocol, first and last port

ALL_PORTS: list[Ports] = [("SCTP", 1, 65535), ("TCP", 1, 65535), ("UDP", 1, 65535)]


class End(NamedTuple):
    """One end of a connection. A hostNetwork pod counts as its node, and not as a pod."""

    address: Address
    node: str | None = None
    pod: Object | None = None


class Cluster:
    """The objects of a cluster, indexed by name and by address."""

    def __init__(self, listing: Object) -> None:
        self.namespaces: dict[str, dict[str, str]] = {}
        self.policies: list[Object] = []
        self.ends: dict[str, list[End]] = {}
        for item in listing["items"]:
            name = item["metadata"]["name"]
            match item["kind"]:
                case "Namespace":
                    self.namespaces[name] = _get_labels(item)
                case "NetworkPolicy":
                    self.policies.append(item)
                case "Node":
                    addresses = [a for a in item["status"]["addresses"] if a["type"].endswith("IP")]
                    self.ends[name] = [End(ip_address(a["address"]), name) for a in addresses]
                case "Pod":
                    self.ends[f"{item['metadata']['namespace']}/{name}"] = list(
                        _list_pod_ends(item)
                    )
        self.holders = {end.address: end for ends in self.ends.values() for end in ends}

    def find(self, name: str) -> list[End]:
        """Return one end for each address of a pod or node, or the end that holds an address."""
        return self.ends[name] if name in self.ends else [self.find_holder(ip_address(name))]

    def find_holder(self, address: Address) -> End:
        return self.holders.get(address, End(address))


class Side:
    """The policies that apply to one end in one direction."""

    def __init__(self, cluster: Cluster, direction: str, subject: End) -> None:
        self.cluster, self.direction, self.subject = cluster, direction, subject
        pod = subject.pod
        specs = [p["spec"] for p in cluster.policies if pod and _applies(p, direction, pod)]
        self.isolated = bool(specs)
        self.rules = [rule for spec in specs for rule in spec.get(direction.lower()) or []]

    def list_allowed_ports(self, peer: End) -> list[Ports]:
        """Return the destination ports that the subject's policies allow for this peer."""
        is_ingress = self.direction == "Ingress"
        from_own_node = is_ingress and peer.pod is None and peer.node == self.subject.node
        if not self.isolated or from_own_node or peer.pod is self.subject.pod:
            return ALL_PORTS
        server = self.subject if is_ingress else peer
        return [
            ports
            for rule in self.rules
            if not _get_peers(rule) or any(self._matches(entry, peer) for entry in _get_peers(rule))
            for ports in _list_ports(rule, server)
        ]

    def _matches(self, entry: Object, end: End) -> bool:
        """Return True if one entry of `from` or `to` matches this end."""
        if block := entry.get("ipBlock"):
            cidr, *excepted = _parse_networks(block)
            if end.address.version == 6 and end.address.is_link_local and not cidr.is_link_local:
                return False
            return end.address in cidr and not any(end.address in each for each in excepted)
        if end.pod is None or self.subject.pod is None:
            return False
        namespace, wanted = end.pod["metadata"]["namespace"], entry.get("namespaceSelector")
        if wanted is None:
            in_namespace = namespace == self.subject.pod["metadata"]["namespace"]
        else:
            in_namespace = selects(wanted, self.cluster.namespaces[namespace])
        return in_namespace and selects(entry.get("podSelector") or {}, _get_labels(end.pod))


def is_allowed(cluster: Cluster, source: str, destination: str, port: int, protocol: str) -> bool:
    """Judge a new connection, in the first address family that both ends have."""
    clients, servers = cluster.find(source), cluster.find(destination)
    pairs = [(c, s) for c in clients for s in servers if c.address.version == s.address.version]
    if not pairs or protocol not in [name for name, _, _ in ALL_PORTS]:
        raise ValueError(f"no verdict is defined for {protocol} from {source} to {destination}")
    client, server = pairs[0]
    egress = Side(cluster, "Egress", client).list_allowed_ports(server)
    ingress = Side(cluster, "Ingress", server).list_allowed_ports(client)
    return all(
        any(name == protocol and first <= port <= last for name, first, last in ports)
        for ports in (egress, ingress)
    )


def selects(selector: Object, labels: dict[str, str]) -> bool:
    """Return True if all requirements of a label selector hold; an empty selector has none."""
    exact = (selector.get("matchLabels") or {}).items() <= labels.items()
    return exact and all(_holds(r, labels) for r in selector.get("matchExpressions") or [])


def _holds(requirement: Object, labels: dict[str, str]) -> bool:
    key, values = requirement["key"], requirement.get("values") or []
    return {
        "In": labels.get(key) in values,
        "NotIn": labels.get(key) not in values,  # so an absent label passes
        "Exists": key in labels,
        "DoesNotExist": key not in labels,
    }[requirement["operator"]]


def _applies(policy: Object, direction: str, pod: Object) -> bool:
    spec = policy["spec"]
    types = spec.get("policyTypes") or ["Ingress"] + ["Egress"] * bool(spec.get("egress"))
    in_namespace = policy["metadata"]["namespace"] == pod["metadata"]["namespace"]
    return (
        in_namespace
        and direction in types
        and selects(spec.get("podSelector") or {}, _get_labels(pod))
    )


def _list_ports(rule: Object, server: End) -> Iterator[Ports]:
    """Yield the ports that a rule allows on the end that accepts the connection."""
    if not rule.get("ports"):
        yield from ALL_PORTS
    for entry in rule.get("ports") or []:
        protocol, port = entry.get("protocol") or "TCP", entry.get("port")
        if port is None:
            yield protocol, 1, 65535
        elif isinstance(port, int):
            yield protocol, port, entry.get("endPort") or port
        elif server.pod:  # Each pod resolves a named port itself; other ends have no named ports.
            spec = server.pod["spec"]
            for container in spec["containers"] + (spec.get("initContainers") or []):
                for own in container.get("ports") or []:
                    if (own.get("name"), own.get("protocol") or "TCP") == (port, protocol):
                        yield protocol, own["containerPort"], own["containerPort"]


def _list_pod_ends(pod: Object) -> Iterator[End]:
    """Yield no end for a terminated pod, whose status shows an address that it has released."""
    spec, status = pod["spec"], pod["status"]
    finished = status.get("phase") in ("Succeeded", "Failed")
    for entry in [] if finished else status.get("podIPs") or []:
        networked_pod = None if spec.get("hostNetwork") else pod
        yield End(ip_address(entry["ip"]), spec["nodeName"], networked_pod)


def _get_peers(rule: Object) -> list[Object]:
    return rule.get("from") or rule.get("to") or []


def _parse_networks(block: Object) -> list[IPv4Network | IPv6Network]:
    cidrs = [block["cidr"], *(block.get("except") or [])]
    return [ip_network(cidr, strict=False) for cidr in cidrs]


def _get_labels(item: Object) -> dict[str, str]:
    return item["metadata"].get("labels") or {}
