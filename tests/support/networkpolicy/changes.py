"""Random facts of every kind for the policy engine of the node n1, on a small set of keys."""

import json
from collections.abc import Callable
from functools import partial
from ipaddress import ip_address
from random import Random

from meshnet.containers.labels import POD_NAMESPACE, POD_UID
from meshnet.features.endpoints import Entry
from meshnet.features.policy import NAMESPACE, NETWORK_POLICY, NODE, POD, Fact, PodFact, messages
from meshnet.features.policy.messages import PortFact
from meshnet.features.policy.native.records import GUARDS_KEY
from support.networkpolicy import generator, kinds
from support.networkpolicy.cases import NODES
from support.networkpolicy.overlay import PEERS, SETTINGS, pack_slot

PEER = PEERS["n1"]
_POD_SLOTS = (1, 2, 3)
_IDS = ("host", *(f"{SETTINGS.pod_prefix}{n}" for n in _POD_SLOTS), "port/4", "port/docker/5")
_SELECTORS = (
    *({}, {"service": "a"}, {"service": "b"}, {"label:tier": "back"}, {"name": "web"}),
    *({"host": "red"}, {"kind": "host"}, {"kind": "host", "host": "blue"}),
)


def generate_fact(kind: str, key: str, rng: Random) -> Fact:
    """Return a random value for one of the `KEYS`."""
    return Fact(kind, key, _GENERATORS[kind, key](rng))


def _generate_addresses(node: int, slot: int, rng: Random) -> tuple[str, ...]:
    """Two remote records, or a remote and a local one, may list the same address."""
    if node == 2 and rng.random() < 0.3:
        node, slot = rng.randint(1, 2), rng.randrange(len(_IDS))
    both = f"10.0.{node}.{slot}", f"fd00::{node}:{slot}"
    return rng.choice((both, both, both[:1], (f"10.0.{node}.{100 + slot}",)))


def _generate_endpoint(node: int, slot: int, rng: Random) -> str:
    labels = generator.generate_labels(rng)
    if slot in _POD_SLOTS:
        labels[POD_NAMESPACE] = rng.choice(generator.NAMESPACES)
        if rng.random() < 0.8:  # Otherwise the address identifies the pod.
            labels[POD_UID] = f"uid-{rng.choice((node, node, 3 - node))}-{slot}"
    entry = Entry(
        _IDS[slot],
        "container" if slot else "host",
        mac=bytes((2, 0, 0, 0, rng.randrange(2), slot)) * (rng.random() < 0.8),
        addresses=tuple(map(ip_address, _generate_addresses(node, slot, rng))),
        names=(rng.choice(("web", "db")),),
        labels=tuple(labels.items()),
        local_addresses=(ip_address(f"172.18.0.{slot}"),) * (slot > 3 and rng.random() < 0.5),
    )
    return pack_slot(entry)


def _generate_port(slot: int, rng: Random) -> PortFact:
    index, mac = rng.choice((slot, 100 + slot)), f"02000000{rng.randrange(2):02}{slot:02}"
    port = PortFact(
        index, f"vethm{index}", mac, _generate_addresses(1, slot, rng), 0, rng.random() < 0.25
    )
    if not _IDS[slot].startswith("port/docker/"):
        return port
    published = (("tcp", "", 8080, 80, 1), ("udp", "192.168.0.1", 9000, 53, rng.choice((1, 3))))
    return port._replace(
        has_labels=rng.random() < 0.5,
        bridges=("br-1",) * rng.randrange(2),
        proxied=tuple(rng.sample(published, rng.randint(0, 2))),
    )


def _generate_pod(node: int, slot: int, rng: Random) -> PodFact:
    ports = ((name, "tcp", rng.choice(generator.PORTS)) for name in ("web", "web", "dns"))
    return PodFact(
        rng.choice(generator.NAMESPACES[:2]),
        f"pod-{node}-{slot}",
        _generate_labels(rng),
        tuple(each for each in ports if rng.random() < 0.6),
        (f"10.0.{node}.{slot}",) * rng.randrange(2),
    )


def _generate_labels(rng: Random) -> tuple[tuple[str, str], ...]:
    return tuple(generator.generate_labels(rng).items())


def _generate_native_policy(rng: Random) -> str:
    fields = {"select": rng.choice(_SELECTORS), "audit": rng.random() < 0.3}
    for key, peer_key in rng.sample((("accept", "from"), ("connect", "to")), rng.randint(1, 2)):
        fields[key] = [
            {peer_key: rng.choice((*_SELECTORS, "10.0.2.0/24", "fd00::/64"))}
            | rng.choice(({}, {"ports": ["80"]}, {"ports": ["53/udp", "80-90", "85"]}))
            for _ in range(rng.randint(0, 2))
        ]
    return json.dumps(fields)


def _generate_guards(rng: Random) -> str:
    return json.dumps({"guards": rng.random() < 0.5, "unguarded": rng.sample(_SELECTORS, 2)})


def _generate_settings(rng: Random) -> messages.SettingsFact:
    return SETTINGS._replace(
        networks=SETTINGS.networks[: rng.choice((0, 1, 2, 2, 2))],
        br_netfilter_error="missing" * (rng.random() < 0.2),
        has_guards=rng.random() < 0.2,
        unguarded_namespaces=("x",) * rng.randrange(2),
    )


def _list_generators() -> dict[tuple[str, str], Callable[[Random], object]]:
    found = {
        (kinds.SETTINGS, ""): _generate_settings,
        (kinds.NATIVE, GUARDS_KEY): _generate_guards,
        (kinds.DEFAULT_GUARDS, ""): lambda rng: rng.random() < 0.8,
    }
    found |= {(kinds.NATIVE, name): _generate_native_policy for name in "abc"}
    for name in ("x/a", "x/b", "y/a", "y/b"):
        found[NETWORK_POLICY, name] = lambda rng: json.dumps(generator.generate_spec(rng))
    found |= {(NAMESPACE, name): _generate_labels for name in generator.NAMESPACES[:2]}
    found |= {(kinds.PORT, _IDS[n]): partial(_generate_port, n) for n in range(1, len(_IDS))}
    for node, peer in enumerate(PEERS.values(), 1):
        found[kinds.HOST, peer] = lambda rng: rng.choice(("red", "blue"))
        found[NODE, peer] = lambda rng: tuple(rng.choice(list(NODES.values())).values())
        for slot in range(len(_IDS)):
            found[kinds.ENDPOINT, f"{peer}/{slot:08x}"] = partial(_generate_endpoint, node, slot)
        for slot in _POD_SLOTS:
            found[POD, f"uid-{node}-{slot}"] = partial(_generate_pod, node, slot)
    return found


_GENERATORS = _list_generators()
KEYS = list(_GENERATORS)
"""The kind and the key of each fact."""


def generate_change(rng: Random) -> Fact:
    """Return a fact that sets or, except for the settings, deletes a random key."""
    kind, key = rng.choice(KEYS)
    is_deletion = kind != kinds.SETTINGS and rng.random() < 0.25
    return Fact(kind, key, None) if is_deletion else generate_fact(kind, key, rng)
