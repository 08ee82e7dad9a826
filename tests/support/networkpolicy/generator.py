"""Seeded random clusters that use every feature of NetworkPolicy.

The vocabularies are small, so that selectors, blocks and ports often match and often overlap.
"""

from random import Random

from support.networkpolicy.cases import NODES, Object, block, build_object

NAMESPACES = ("x", "y", "z")
PROTOCOLS = ("TCP", "UDP", "SCTP")
PORTS = (1, 53, 79, 80, 81, 8080, 65535)
EXTERNAL_ADDRESSES = ("203.0.113.9", "203.0.113.200", "10.0.2.99", "2001:db8::9", "2001:db8:1::9")
_PORT_NAMES = ("web", "dns")
# Pods and namespaces share these keys, and some resemble the engine's own attributes.
_LABELS = {"app": ("a", "b"), "tier": ("back", "front", ""), "kind": ("host",), "team": ("red",)}
_BLOCKS = {
    "0.0.0.0/0": ("10.0.0.0/8", "10.0.1.0/24", "192.168.0.0/16", "0.0.0.0/1", "128.0.0.0/1"),
    "10.0.0.0/16": ("10.0.1.0/24", "10.0.1.2/31", "10.0.2.1/32", "10.0.0.0/24"),
    "10.0.2.7/24": ("10.0.2.0/30", "10.0.2.99/32"),
    "10.0.1.1/32": (),
    "192.168.0.0/24": ("192.168.0.1/32", "192.168.0.2/31"),
    "192.168.0.2/32": (),
    "203.0.113.0/24": ("203.0.113.0/28", "203.0.113.128/25", "203.0.113.8/29"),
    "::/0": ("fd00::/8", "fd00::/64", "2001:db8::/32", "fd00:1::2/128"),
    "fd00::/64": ("fd00::1:0/112", "fd00::2:2/128"),
    "fd00:1::/64": ("fd00:1::1/128",),
    "2001:db8::/32": ("2001:db8:1::/48",),
}


def generate_listing(rng: Random) -> Object:
    """Return a cluster with the nodes of the truth table, in the format that the oracle reads."""
    items = [generate_namespace(rng, name) for name in NAMESPACES]
    for name, addresses in NODES.items():
        listed = [{"type": "InternalIP", "address": each} for each in addresses.values()]
        items.append(build_object("Node", {"name": name}, status={"addresses": listed}))
    items += (generate_pod(rng, number) for number in range(1, rng.randint(3, 7)))
    for number in range(rng.randint(1, 6)):
        metadata = {"name": f"p{number}", "namespace": _choose_namespace(rng)}
        items.append(build_object("NetworkPolicy", metadata, spec=generate_spec(rng)))
    return {"items": items}


def generate_namespace(rng: Random, name: str) -> Object:
    labels = generate_labels(rng) | {"kubernetes.io/metadata.name": name}
    return build_object("Namespace", {"name": name, "labels": labels})


def generate_labels(rng: Random) -> dict[str, str]:
    return {key: rng.choice(values) for key, values in _LABELS.items() if rng.random() < 0.6}


def generate_pod(rng: Random, number: int) -> Object:
    """Return a pod. A terminated one may show the address of another pod."""
    node = rng.randint(1, len(NODES))
    phase = rng.choices(("Running", "Pending", "Succeeded", "Failed"), (12, 2, 1, 1))[0]
    spec = {"nodeName": f"n{node}", "containers": [_generate_container(rng)]}
    if rng.random() < 0.3:
        spec[rng.choice(("containers", "initContainers"))] = [
            _generate_container(rng) for _ in range(2)
        ]
    host = rng.randint(1, 3) if phase in ("Succeeded", "Failed") else number
    addresses = [f"10.0.{node}.{host}", f"fd00::{node}:{host}"]
    if rng.random() < 0.1:
        spec["hostNetwork"], addresses = True, list(NODES[f"n{node}"].values())
    metadata = {"name": f"pod{number}", "namespace": _choose_namespace(rng)}
    metadata["labels"] = generate_labels(rng)
    status = {"phase": phase, "podIPs": [{"ip": each} for each in addresses]}
    return build_object("Pod", metadata, spec=spec, status=status)


def generate_spec(rng: Random) -> Object:
    """Return the ``spec`` of a NetworkPolicy, in which any optional field may be absent."""
    fields = {
        "podSelector": _generate_selector(rng) if rng.random() < 0.6 else {},
        "policyTypes": rng.sample(("Ingress", "Egress"), rng.randint(0, 2)),
        "ingress": [_generate_rule(rng, "from") for _ in range(rng.randint(0, 3))],
        "egress": [_generate_rule(rng, "to") for _ in range(rng.randint(0, 3))],
    }
    return _omit_some(rng, fields)


def _choose_namespace(rng: Random) -> str:
    return rng.choices(NAMESPACES, (5, 3, 1))[0]


def _omit_some(rng: Random, fields: Object) -> Object:
    return {key: value for key, value in fields.items() if rng.random() < 0.85}


def _generate_container(rng: Random) -> Object:
    ports = [
        {"containerPort": rng.choice(PORTS)} | _generate_protocol(rng) | ({"name": n} if n else {})
        for n in rng.sample((*_PORT_NAMES, ""), rng.randint(0, 3))
    ]
    return {"name": "c", "ports": ports}


def _generate_protocol(rng: Random) -> Object:
    return {"protocol": rng.choice(PROTOCOLS)} if rng.random() < 0.5 else {}


def _generate_selector(rng: Random) -> Object:
    exact = rng.sample(list(_LABELS), rng.choice((0, 0, 1, 1, 2)))
    fields = {
        "matchLabels": {key: rng.choice(_LABELS[key]) for key in exact},
        "matchExpressions": [_generate_expression(rng) for _ in range(rng.choice((0, 0, 1, 2)))],
    }
    return _omit_some(rng, fields)


def _generate_expression(rng: Random) -> Object:
    key = rng.choice(list(_LABELS))
    expression = {"key": key, "operator": rng.choice(("In", "NotIn", "Exists", "DoesNotExist"))}
    if expression["operator"].endswith("In"):
        expression["values"] = rng.sample((*_LABELS[key], "other"), rng.randint(1, 2))
    return expression


def _generate_rule(rng: Random, peers_key: str) -> Object:
    fields = {
        peers_key: [_generate_peer(rng) for _ in range(rng.choice((0, 1, 1, 1, 2, 3)))],
        "ports": [_generate_port(rng) for _ in range(rng.choice((0, 1, 1, 2, 3)))],
    }
    return _omit_some(rng, fields)


def _generate_peer(rng: Random) -> Object:
    if rng.random() < 0.35:
        cidr, inside = rng.choice(list(_BLOCKS.items()))
        return block(cidr, *rng.sample(inside, rng.randint(0, min(3, len(inside)))))
    keys = rng.sample(("podSelector", "namespaceSelector"), rng.randint(1, 2))
    peer = {key: _generate_selector(rng) for key in keys}
    if "namespaceSelector" in peer and rng.random() < 0.2:
        name = {"kubernetes.io/metadata.name": rng.choice(NAMESPACES)}
        peer["namespaceSelector"] = {"matchLabels": name}
    return peer


def _generate_port(rng: Random) -> Object:
    first, last = sorted(rng.choices(PORTS, k=2))
    named = {"port": rng.choice(_PORT_NAMES)}
    choices = ({}, {"port": last}, {"port": first, "endPort": last}, named, named)
    return rng.choice(choices) | _generate_protocol(rng)
