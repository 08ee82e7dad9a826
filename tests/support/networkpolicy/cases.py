"""A truth table of NetworkPolicy: small clusters, their policies, and the blocked connections.

The expected values are model-labelled from the documentation that README.md cites, and are not
derived from the oracle. Every connection that a case does not list as blocked must be allowed.
"""

from collections.abc import Iterator
from itertools import product
from typing import Any, NamedTuple

Object = dict[str, Any]


class Case(NamedTuple):
    """A cluster that demonstrates one ``rule`` of README.md."""

    rule: str
    name: str
    policies: dict[str, list[Object]]  # specs by namespace
    # "TCP 80" (both address families) or "TCP 80 IPv4" -> "sources > destinations, ..."
    blocked: dict[str, str]
    pods: tuple[Object, ...] = ()  # in addition to PODS
    choice: bool = False  # The specification leaves the verdict open; README.md gives our choice.


def build_object(kind: str, metadata: Object, **rest: Object) -> Object:
    version = "networking.k8s.io/v1" if kind == "NetworkPolicy" else "v1"
    return {"apiVersion": version, "kind": kind, "metadata": metadata, **rest}


def build_pod(
    name: str,
    node: int,
    number: int,
    labels: Object,
    spec: Object | None = None,
    status: Object | None = None,
) -> Object:
    """Build a running pod; ``spec`` and ``status`` override individual fields."""
    namespace, short = name.split("/")
    ports = [
        {"name": "web", "containerPort": 8080 if labels["app"] == "b" else 80, "protocol": "TCP"},
        {"name": "dns", "containerPort": 53, "protocol": "UDP"},
    ]
    addresses = [{"ip": f"10.0.{node}.{number}"}, {"ip": f"fd00::{node}:{number}"}]
    return build_object(
        "Pod",
        {"name": short, "namespace": namespace, "labels": labels},
        spec={"nodeName": f"n{node}", "containers": [{"name": "c", "ports": ports}]} | (spec or {}),
        status={"phase": "Running", "podIPs": addresses} | (status or {}),
    )


def build_host_pod(name: str, node: int) -> Object:
    """Build a hostNetwork pod."""
    addresses = [{"ip": address} for address in NODES[f"n{node}"].values()]
    return build_pod(name, node, 0, {"app": "host"}, {"hostNetwork": True}, {"podIPs": addresses})


TEAMS = {"x": "red", "y": "blue"}  # the namespaces
NODES = {
    "n1": {"IPv4": "192.168.0.1", "IPv6": "fd00:1::1"},
    "n2": {"IPv4": "192.168.0.2", "IPv6": "fd00:1::2"},
}
PODS = (  # the port named "web" is 80 on the pods a, and 8080 on the pods b
    build_pod("x/a", 1, 1, {"app": "a"}),
    build_pod("x/b", 1, 2, {"app": "b", "tier": "back"}),
    build_pod("y/a", 2, 1, {"app": "a", "tier": "front"}),
    build_pod("y/b", 2, 2, {"app": "b"}),
)
OUTSIDE = {"out": {"IPv4": "203.0.113.9", "IPv6": "2001:db8::9"}}


def build_listing(case: Case) -> Object:
    """Return the cluster as `kubectl get ns,nodes,pods,netpol -A -o json` prints it."""
    items = []
    for name, team in TEAMS.items():
        labels = {"kubernetes.io/metadata.name": name, "team": team}
        items.append(build_object("Namespace", {"name": name, "labels": labels}))
    for name, addresses in NODES.items():
        found = [{"type": "InternalIP", "address": address} for address in addresses.values()]
        items.append(build_object("Node", {"name": name}, status={"addresses": found}))
    for namespace, specs in case.policies.items():
        for number, spec in enumerate(specs):
            metadata = {"name": f"p{number}", "namespace": namespace}
            items.append(build_object("NetworkPolicy", metadata, spec=spec))
    return {"apiVersion": "v1", "kind": "List", "items": [*items, *PODS, *case.pods]}


def list_ends(case: Case) -> dict[str, dict[str, str]]:
    """Map the name of each end to its addresses by family, omitting terminated pods."""
    running = {
        f"{item['metadata']['namespace']}/{item['metadata']['name']}": {
            "IPv6" if ":" in entry["ip"] else "IPv4": entry["ip"]
            for entry in item["status"]["podIPs"]
        }
        for item in (*PODS, *case.pods)
        if item["status"]["phase"] not in ("Succeeded", "Failed")
    }
    return running | NODES | OUTSIDE


def list_connections(case: Case) -> Iterator[tuple[str, str, str, int, str, bool]]:
    """Yield (source, destination, protocol, port, family, is_allowed) for each probe of a case.

    The probes cover each port that the case names, and all pairs of ends that include a pod.
    """
    for probe, text in case.blocked.items():
        protocol, port, *family = probe.split()
        blocked: set[tuple[str, str]] = set()
        for part in filter(None, text.split(", ")):
            sources, destinations = part.split(" > ")
            blocked.update(product(sources.split(), destinations.split()))
        assert blocked <= set(product(list_ends(case), repeat=2)), f"{case.name}: unknown end"
        for source, destination in product(list_ends(case), repeat=2):
            if "/" in source + destination:
                is_allowed = (source, destination) not in blocked
                for version in family or ("IPv4", "IPv6"):
                    yield source, destination, protocol, int(port), version, is_allowed


def ingress(subject: Object, *rules: Object) -> Object:
    return {"podSelector": subject, "policyTypes": ["Ingress"], "ingress": list(rules)}


def egress(subject: Object, *rules: Object) -> Object:
    return {"podSelector": subject, "policyTypes": ["Egress"], "egress": list(rules)}


def app(name: str) -> Object:
    return {"matchLabels": {"app": name}}


def tier(operator: str, *values: str) -> Object:
    return {"matchExpressions": [{"key": "tier", "operator": operator, "values": list(values)}]}


def block(cidr: str, *excepted: str) -> Object:
    return {"ipBlock": {"cidr": cidr, "except": list(excepted)}}


A, B = app("a"), app("b")
RED, BLUE = {"matchLabels": {"team": "red"}}, {"matchLabels": {"team": "blue"}}

# The blocked connections if x/a is isolated without rules. Its own node always reaches it.
TO_A = "x/b y/a y/b n2 out > x/a"
FROM_A = "x/a > x/b y/a y/b n1 n2 out"

CASES = [
    Case(
        "isolation", "no policy allows everything", {}, {"TCP 80": "", "UDP 53": "", "SCTP 7": ""}
    ),
    Case("isolation", "one pod, ingress", {"x": [ingress(A)]}, {"TCP 80": TO_A, "UDP 53": TO_A}),
    Case("isolation", "one pod, egress", {"x": [egress(A)]}, {"TCP 80": FROM_A}),
    Case(
        "isolation",
        "a namespace, both directions",
        {"x": [{"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}]},
        {
            "TCP 80": "y/a y/b n2 out > x/a x/b, "
            "x/a > x/b y/a y/b n1 n2 out, x/b > x/a y/a y/b n1 n2 out"
        },
    ),
    # policyTypes and its default
    Case(
        "policyTypes",
        "absent, no egress rules: ingress only",
        {"x": [{"podSelector": A}]},
        {"TCP 80": TO_A},
    ),
    Case(
        "policyTypes",
        "absent, egress rules: both directions",
        {"x": [{"podSelector": A, "egress": [{"to": [{"podSelector": B}]}]}]},
        {"TCP 80": f"{TO_A}, x/a > y/a y/b n1 n2 out"},
    ),
    Case(
        "policyTypes",
        "absent, empty list of egress rules: ingress only",
        {"x": [{"podSelector": A, "egress": []}]},
        {"TCP 80": TO_A},
    ),
    Case(
        "policyTypes",
        "Egress alone: the ingress rules are ignored",
        {"x": [egress(A, {}) | {"ingress": [{"from": [{"podSelector": B}]}]}]},
        {"TCP 80": ""},
    ),
    Case(
        "policyTypes",
        "Ingress alone: the egress rules are ignored",
        {"x": [ingress(A, {}) | {"egress": [{"to": [{"podSelector": B}]}]}]},
        {"TCP 80": ""},
    ),
    # spec.podSelector
    Case(
        "subject",
        "empty selector: all pods of the namespace",
        {"x": [ingress({})]},
        {"TCP 80": f"{TO_A}, x/a y/a y/b n2 out > x/b"},
    ),
    Case(
        "subject",
        "absent selector: the same as an empty one",
        {"x": [{"policyTypes": ["Egress"]}]},
        {"TCP 80": f"{FROM_A}, x/b > x/a y/a y/b n1 n2 out"},
    ),
    Case(
        "subject",
        "a policy selects no pods of other namespaces",
        {"y": [ingress(A)]},
        {"TCP 80": "x/a x/b y/b n1 out > y/a"},
    ),
    Case("subject", "a selector that matches no pod", {"x": [ingress(app("c"))]}, {"TCP 80": ""}),
    # empty and absent lists and rules
    Case("empty", "one empty rule allows all ingress", {"x": [ingress(A, {})]}, {"TCP 80": ""}),
    Case("empty", "one empty rule allows all egress", {"x": [egress(A, {})]}, {"TCP 80": ""}),
    Case(
        "empty",
        "no list of rules: nothing allowed",
        {"x": [{"podSelector": A, "policyTypes": ["Ingress"]}]},
        {"TCP 80": TO_A},
    ),
    Case(
        "empty",
        "empty `from` and `ports` restrict nothing",
        {"x": [ingress(A, {"from": [], "ports": []})]},
        {"TCP 80": "", "SCTP 7": ""},
    ),
    # podSelector in a peer
    Case(
        "podSelector",
        "pods of the policy's namespace only",
        {"x": [ingress(B, {"from": [{"podSelector": A}]})]},
        {"TCP 80": "y/a y/b n2 out > x/b"},
    ),
    Case(
        "podSelector",
        "empty: all pods of the policy's namespace",
        {"x": [ingress(A, {"from": [{"podSelector": {}}]})]},
        {"TCP 80": "y/a y/b n2 out > x/a"},
    ),
    Case(
        "podSelector",
        "egress",
        {"x": [egress(A, {"to": [{"podSelector": B}]})]},
        {"TCP 80": "x/a > y/a y/b n1 n2 out"},
    ),
    # namespaceSelector in a peer
    Case(
        "namespaceSelector",
        "all pods of the selected namespaces",
        {"x": [ingress(A, {"from": [{"namespaceSelector": BLUE}]})]},
        {"TCP 80": "x/b n2 out > x/a"},
    ),
    Case(
        "namespaceSelector",
        "empty: all pods everywhere, but no node and no external address",
        {"x": [ingress(A, {"from": [{"namespaceSelector": {}}]})]},
        {"TCP 80": "n2 out > x/a"},
    ),
    Case(
        "namespaceSelector",
        "the policy's own namespace can be selected too",
        {"x": [ingress(A, {"from": [{"namespaceSelector": RED}]})]},
        {"TCP 80": "y/a y/b n2 out > x/a"},
    ),
    Case(
        "namespaceSelector",
        "egress, by the namespace's name label",
        {
            "x": [
                egress(
                    A,
                    {
                        "to": [
                            {
                                "namespaceSelector": {
                                    "matchLabels": {"kubernetes.io/metadata.name": "y"}
                                }
                            }
                        ]
                    },
                )
            ]
        },
        {"TCP 80": "x/a > x/b n1 n2 out"},
    ),
    # both in one peer, or in two
    Case(
        "both selectors",
        "in one peer: these pods in these namespaces",
        {"x": [ingress(A, {"from": [{"namespaceSelector": BLUE, "podSelector": B}]})]},
        {"TCP 80": "x/b y/a n2 out > x/a"},
    ),
    Case(
        "both selectors",
        "in two peers: these namespaces, or these pods in its own namespace",
        {"x": [ingress(A, {"from": [{"namespaceSelector": BLUE}, {"podSelector": B}]})]},
        {"TCP 80": "n2 out > x/a"},
    ),
    Case(
        "both selectors",
        "egress, in one peer",
        {"x": [egress(A, {"to": [{"namespaceSelector": BLUE, "podSelector": A}]})]},
        {"TCP 80": "x/a > x/b y/b n1 n2 out"},
    ),
    Case(
        "both selectors",
        "egress, in two peers",
        {"x": [egress(A, {"to": [{"namespaceSelector": BLUE}, {"podSelector": A}]})]},
        {"TCP 80": "x/a > x/b n1 n2 out"},
    ),
    Case(
        "both selectors",
        "all namespaces, some pods",
        {"x": [ingress(A, {"from": [{"namespaceSelector": {}, "podSelector": B}]})]},
        {"TCP 80": "y/a n2 out > x/a"},
    ),
    # ports
    Case(
        "ports",
        "the protocol is TCP by default",
        {"x": [ingress(A, {"ports": [{"port": 80}]})]},
        {"TCP 80": "", "TCP 81": TO_A, "UDP 80": TO_A},
    ),
    Case(
        "ports",
        "a protocol without a port: all its ports",
        {"x": [ingress(A, {"ports": [{"protocol": "UDP"}]})]},
        {"UDP 53": "", "UDP 9999": "", "TCP 53": TO_A},
    ),
    Case(
        "ports",
        "one of several, egress",
        {"x": [egress(A, {"ports": [{"port": 443}, {"protocol": "UDP", "port": 53}]})]},
        {"TCP 443": "", "UDP 53": "", "TCP 53": FROM_A, "UDP 443": FROM_A},
    ),
    Case(
        "ports",
        "peer and port both must match",
        {"x": [ingress(A, {"from": [{"podSelector": B}], "ports": [{"port": 80}]})]},
        {"TCP 80": "y/a y/b n2 out > x/a", "TCP 81": TO_A},
    ),
    Case(
        "ports",
        "rules share neither peers nor ports",
        {
            "x": [
                ingress(
                    A,
                    {"from": [{"podSelector": B}], "ports": [{"port": 80}]},
                    {"from": [{"namespaceSelector": BLUE}], "ports": [{"port": 81}]},
                )
            ]
        },
        {"TCP 80": "y/a y/b n2 out > x/a", "TCP 81": "x/b n2 out > x/a"},
    ),
    # named ports
    Case(
        "named port",
        "ingress, the number of each subject",
        {"x": [ingress({}, {"ports": [{"port": "web"}]})]},
        {"TCP 80": "x/a y/a y/b n2 out > x/b", "TCP 8080": TO_A},
    ),
    Case(
        "named port",
        "egress, the number of each destination",
        {"x": [egress(A, {"to": [{"namespaceSelector": {}}], "ports": [{"port": "web"}]})]},
        {"TCP 80": "x/a > x/b y/b n1 n2 out", "TCP 8080": "x/a > y/a n1 n2 out"},
    ),
    Case(
        "named port",
        "a name belongs to one protocol",
        {"x": [ingress(A, {"ports": [{"protocol": "UDP", "port": "web"}]})]},
        {"UDP 80": TO_A, "TCP 80": TO_A},
    ),
    Case(
        "named port",
        "nodes and external addresses have no named ports",
        {"x": [egress(A, {"ports": [{"port": "web"}]})]},
        {"TCP 80": "x/a > x/b y/b n1 n2 out"},
        choice=True,
    ),
    Case(
        "named port",
        "of an init container, which may be a sidecar",
        {"x": [ingress(app("c"), {"ports": [{"port": "side"}]})]},
        {"TCP 9000": "", "TCP 80": "x/a x/b y/a y/b n2 out > x/c"},
        pods=(
            build_pod(
                "x/c",
                1,
                3,
                {"app": "c"},
                {
                    "initContainers": [
                        {
                            "name": "s",
                            "restartPolicy": "Always",
                            "ports": [{"name": "side", "containerPort": 9000, "protocol": "TCP"}],
                        }
                    ]
                },
            ),
        ),
        choice=True,
    ),
    # endPort
    Case(
        "endPort",
        "the range is inclusive",
        {"x": [ingress(A, {"ports": [{"port": 8000, "endPort": 8002}]})]},
        {"TCP 7999": TO_A, "TCP 8000": "", "TCP 8001": "", "TCP 8002": "", "TCP 8003": TO_A},
    ),
    Case(
        "endPort",
        "a range of one",
        {"x": [ingress(A, {"ports": [{"port": 8000, "endPort": 8000}]})]},
        {"TCP 7999": TO_A, "TCP 8000": "", "TCP 8001": TO_A},
    ),
    Case(
        "endPort",
        "egress, of its protocol only",
        {"x": [egress(A, {"ports": [{"protocol": "UDP", "port": 32000, "endPort": 32768}]})]},
        {"UDP 32768": "", "UDP 32769": FROM_A, "TCP 32768": FROM_A},
    ),
    # SCTP
    Case(
        "SCTP",
        "a rule for SCTP allows nothing else",
        {"x": [ingress(A, {"ports": [{"protocol": "SCTP", "port": 80}]})]},
        {"SCTP 80": "", "SCTP 81": TO_A, "TCP 80": TO_A, "UDP 80": TO_A},
    ),
    Case(
        "SCTP",
        "a rule for TCP does not allow SCTP",
        {"x": [egress(A, {"ports": [{"protocol": "TCP", "port": 80}]})]},
        {"TCP 80": "", "SCTP 80": FROM_A},
    ),
    Case(
        "SCTP",
        "a rule without ports allows SCTP",
        {"x": [ingress(A, {"from": [{"podSelector": B}]})]},
        {"SCTP 80": "y/a y/b n2 out > x/a"},
    ),
    # ipBlock
    Case(
        "ipBlock",
        "one family, nothing of the other",
        {"x": [ingress(A, {"from": [block("203.0.113.0/24")]})]},
        {"TCP 80 IPv4": "x/b y/a y/b n2 > x/a", "TCP 80 IPv6": TO_A},
    ),
    Case(
        "ipBlock",
        "an excepted address is blocked",
        {"x": [ingress(A, {"from": [block("203.0.113.0/24", "203.0.113.0/28")]})]},
        {"TCP 80 IPv4": TO_A},
    ),
    Case(
        "ipBlock",
        "an exception that covers other addresses",
        {"x": [ingress(A, {"from": [block("203.0.113.0/24", "203.0.113.128/25")]})]},
        {"TCP 80 IPv4": "x/b y/a y/b n2 > x/a"},
    ),
    Case(
        "ipBlock",
        "another entry may allow an excepted address",
        {
            "x": [
                ingress(
                    A,
                    {"from": [block("203.0.113.0/24", "203.0.113.0/28"), block("203.0.113.9/32")]},
                )
            ]
        },
        {"TCP 80 IPv4": "x/b y/a y/b n2 > x/a"},
    ),
    Case(
        "ipBlock",
        "egress, IPv6",
        {"x": [egress(A, {"to": [block("2001:db8::/32", "2001:db8:1::/48")]})]},
        {"TCP 80 IPv6": "x/a > x/b y/a y/b n1 n2", "TCP 80 IPv4": FROM_A},
    ),
    Case(
        "ipBlock",
        "egress, all but two private ranges",
        {"x": [egress(A, {"to": [block("0.0.0.0/0", "10.0.0.0/8", "192.168.0.0/16")]})]},
        {"TCP 80 IPv4": "x/a > x/b y/a y/b n1 n2"},
    ),
    Case(
        "ipBlock",
        "matches pods by their address",
        {"x": [ingress(A, {"from": [block("10.0.2.0/24")]})]},
        {"TCP 80 IPv4": "x/b n2 out > x/a", "TCP 80 IPv6": TO_A},
        choice=True,
    ),
    Case(
        "ipBlock",
        "host bits are ignored",
        {"x": [ingress(A, {"from": [block("203.0.113.200/24")]})]},
        {"TCP 80 IPv4": "x/b y/a y/b n2 > x/a"},
        choice=True,
    ),
    # nodes
    Case(
        "node",
        "each pod's own node is allowed, the other is not",
        {"x": [ingress({})], "y": [ingress({})]},
        {
            "TCP 80": f"{TO_A}, x/a y/a y/b n2 out > x/b, "
            "x/a x/b y/b n1 out > y/a, x/a x/b y/a n1 out > y/b"
        },
    ),
    Case(
        "node",
        "its own node is allowed although its address is excepted",
        {"x": [ingress(A, {"from": [block("0.0.0.0/0", "192.168.0.0/16")]})]},
        {"TCP 80 IPv4": "n2 > x/a"},
    ),
    Case(
        "node",
        "another node by its address",
        {"x": [ingress(A, {"from": [block("192.168.0.2/32")]})]},
        {"TCP 80 IPv4": "x/b y/a y/b out > x/a"},
    ),
    Case(
        "node",
        "egress to its own node needs a rule",
        {"x": [egress(A, {"to": [block("192.168.0.2/32")]})]},
        {"TCP 80 IPv4": "x/a > x/b y/a y/b n1 out"},
        choice=True,
    ),
    # hostNetwork pods
    Case(
        "hostNetwork",
        "is never a subject",
        {"x": [{"podSelector": app("host"), "policyTypes": ["Ingress", "Egress"]}]},
        {"TCP 80": ""},
        pods=(build_host_pod("x/host", 2),),
        choice=True,
    ),
    Case(
        "hostNetwork",
        "no selector matches it as a source",
        {"x": [ingress(A, {"from": [{"podSelector": {}}, {"namespaceSelector": {}}]})]},
        {"TCP 80": "n2 x/host out > x/a"},
        pods=(build_host_pod("x/host", 2),),
        choice=True,
    ),
    Case(
        "hostNetwork",
        "no selector matches it as a destination",
        {"x": [egress(A, {"to": [{"podSelector": app("host")}]})]},
        {"TCP 80": f"{FROM_A} x/host"},
        pods=(build_host_pod("x/host", 2),),
        choice=True,
    ),
    Case(
        "hostNetwork",
        "on the subject's node it is allowed like the node",
        {"x": [ingress(A)]},
        {"TCP 80": TO_A},
        pods=(build_host_pod("x/host", 1),),
    ),
    Case(
        "hostNetwork",
        "an ipBlock matches it by the address of its node",
        {"x": [ingress(A, {"from": [block("192.168.0.2/32")]})]},
        {"TCP 80 IPv4": "x/b y/a y/b out > x/a"},
        pods=(build_host_pod("x/host", 2),),
    ),
    # phases
    Case(
        "phase",
        "Succeeded: the address's next holder is not that pod",
        {"x": [ingress(A, {"from": [{"podSelector": app("done")}]})]},
        {"TCP 80": TO_A},
        pods=(build_pod("x/done", 2, 2, {"app": "done"}, status={"phase": "Succeeded"}),),
        choice=True,
    ),
    Case(
        "phase",
        "Failed: its policies do not apply to the address's next holder",
        {"x": [ingress(app("done"))]},
        {"TCP 80": ""},
        pods=(build_pod("x/done", 1, 2, {"app": "done"}, status={"phase": "Failed"}),),
        choice=True,
    ),
    Case(
        "phase",
        "Pending, with an address: init containers are isolated, too",
        {"x": [ingress(app("new")), egress(app("new"))]},
        {"TCP 80": "x/a x/b y/a y/b n2 out > x/new, x/new > x/a x/b y/a y/b n1 n2 out"},
        pods=(build_pod("x/new", 1, 3, {"app": "new"}, status={"phase": "Pending"}),),
    ),
    Case(
        "phase",
        "Pending, as a peer",
        {"x": [ingress(A, {"from": [{"podSelector": app("new")}]})]},
        {"TCP 80": TO_A},
        pods=(build_pod("x/new", 2, 3, {"app": "new"}, status={"phase": "Pending"}),),
    ),
    # matchExpressions; x/b is tier=back, y/a is tier=front, x/a and y/b have no tier
    Case(
        "matchExpressions",
        "In: an absent label is in no list",
        {
            "x": [
                ingress(
                    A,
                    {"from": [{"namespaceSelector": {}, "podSelector": tier("In", "back", "mid")}]},
                )
            ]
        },
        {"TCP 80": "y/a y/b n2 out > x/a"},
    ),
    Case(
        "matchExpressions",
        "NotIn: an absent label matches",
        {
            "x": [
                ingress(
                    A, {"from": [{"namespaceSelector": {}, "podSelector": tier("NotIn", "back")}]}
                )
            ]
        },
        {"TCP 80": "x/b n2 out > x/a"},
    ),
    Case(
        "matchExpressions",
        "Exists",
        {"x": [ingress(A, {"from": [{"namespaceSelector": {}, "podSelector": tier("Exists")}]})]},
        {"TCP 80": "y/b n2 out > x/a"},
    ),
    Case(
        "matchExpressions",
        "DoesNotExist, to select the subjects",
        {"x": [ingress(tier("DoesNotExist"))]},
        {"TCP 80": TO_A},
    ),
    Case(
        "matchExpressions",
        "an empty value is a value: Exists matches it",
        {"x": [ingress(A, {"from": [{"podSelector": tier("Exists")}]})]},
        {"TCP 80": "y/a y/b n2 out > x/a"},
        pods=(build_pod("x/c", 2, 3, {"app": "c", "tier": ""}),),
    ),
    Case(
        "matchExpressions",
        "an empty value is not an absent label",
        {"x": [ingress(A, {"from": [{"namespaceSelector": {}, "podSelector": tier("In", "")}]})]},
        {"TCP 80": TO_A},
        pods=(build_pod("x/c", 2, 3, {"app": "c", "tier": ""}),),
    ),
    Case(
        "matchExpressions",
        "together with matchLabels: both must hold",
        {
            "x": [
                ingress(A, {"from": [{"namespaceSelector": {}, "podSelector": B | tier("Exists")}]})
            ]
        },
        {"TCP 80": "y/a y/b n2 out > x/a"},
    ),
    Case(
        "matchExpressions",
        "NotIn, of namespaces without the label",
        {"x": [egress(A, {"to": [{"namespaceSelector": tier("NotIn", "back")}]})]},
        {"TCP 80": "x/a > n1 n2 out"},
    ),
    # policies are additive
    Case(
        "union",
        "two policies allow what either allows",
        {
            "x": [
                ingress(A, {"from": [{"podSelector": B}]}),
                ingress(A, {"from": [{"namespaceSelector": BLUE}]}),
            ]
        },
        {"TCP 80": "n2 out > x/a"},
    ),
    Case(
        "union",
        "allow-all overrides deny-all",
        {"x": [ingress({}), ingress({}, {})]},
        {"TCP 80": ""},
    ),
    Case(
        "union",
        "the directions are independent",
        {"x": [ingress(A, {}), egress(A)]},
        {"TCP 80": FROM_A},
    ),
    # both ends must allow
    Case(
        "both ends",
        "the source allows, the destination refuses",
        {"x": [egress(A, {"to": [{"podSelector": B}]}), ingress(B)]},
        {"TCP 80": f"{FROM_A}, y/a y/b n2 out > x/b"},
    ),
    Case(
        "both ends",
        "both allow",
        {
            "x": [egress(A, {"to": [{"namespaceSelector": BLUE}]})],
            "y": [ingress(A, {"from": [{"namespaceSelector": RED}]})],
        },
        {"TCP 80": "x/a > x/b n1 n2 out, y/b n1 out > y/a"},
    ),
    Case(
        "both ends",
        "each allows another port",
        {"x": [egress(A, {"ports": [{"port": 80}]}), ingress(B, {"ports": [{"port": 81}]})]},
        {"TCP 80": "x/a y/a y/b n2 out > x/b", "TCP 81": FROM_A},
    ),
    # a pod and itself
    Case(
        "itself",
        "an isolated pod reaches itself",
        {"x": [{"podSelector": A, "policyTypes": ["Ingress", "Egress"]}]},
        {"TCP 80": f"{TO_A}, {FROM_A}"},
    ),
    Case(
        "itself",
        "rules for other peers do not change that",
        {
            "x": [
                ingress(A, {"from": [{"podSelector": B}]}),
                egress(A, {"to": [{"podSelector": B}]}),
            ]
        },
        {"TCP 80": "y/a y/b n2 out > x/a, x/a > y/a y/b n1 n2 out"},
    ),
]
