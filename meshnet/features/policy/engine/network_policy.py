"""Translates Kubernetes' NetworkPolicy (networking.k8s.io/v1) into the engine's model.

See the API reference of NetworkPolicySpec. The API server has validated the object, but a later
version of the API may add fields and values. A part that has one allows nothing.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import ip_network
from typing import Any

from meshnet.containers import selectors
from meshnet.containers.selectors import PortRange
from meshnet.features.policy import model
from meshnet.features.policy.model import (
    Block,
    Direction,
    NamedPort,
    NodeSelector,
    Peer,
    Policy,
    Requirement,
    Rule,
    Selector,
    build_selector,
)
from meshnet.ids import Network

_Object = Mapping[str, Any]

_MALFORMED = (ValueError, LookupError, TypeError, AttributeError)
_PEER_FIELDS: Mapping[Direction, str] = {"ingress": "from", "egress": "to"}


def translate_policy(name: str, spec_json: str) -> tuple[tuple[Policy, ...], bool]:
    """Translate the ``spec`` of the NetworkPolicy ``NAMESPACE/NAME``.

    Returns its policies, and whether all of it was understood. If its subjects are not understood,
    it isolates its whole namespace in both directions.
    """
    namespace = name.partition("/")[0]
    try:
        spec = json.loads(spec_json)
        subjects = _translate_pods({"podSelector": spec.get("podSelector")}, namespace)
        default_types = ["Ingress", "Egress"] if spec.get("egress") else ["Ingress"]
        types = {each.lower() for each in spec.get("policyTypes") or default_types}
        listed = {each: list(spec.get(each) or ()) for each in model.DIRECTIONS if each in types}
    except _MALFORMED:
        everyone = _translate_pods({}, namespace)
        return tuple(Policy(name, each, everyone, ()) for each in model.DIRECTIONS), False
    policies, is_understood = [], len(listed) == len(types)
    for direction, objects in listed.items():
        rules = []
        for number, rule in enumerate(objects):
            try:
                rules.append(_translate_rule(rule, direction, namespace, number))
            except _MALFORMED:
                is_understood = False
        policies.append(Policy(name, direction, subjects, tuple(rules)))
    return tuple(policies), is_understood


def _translate_rule(rule: _Object, direction: Direction, namespace: str, number: int) -> Rule:
    field = _PEER_FIELDS[direction]
    _check_fields(rule, (field, "ports"))
    peers, ports = rule.get(field), rule.get("ports")
    return Rule(
        tuple(_translate_peers(peers, direction, namespace)) if peers else None,
        tuple(map(_translate_port, ports)) if ports else None,
        f"{direction}[{number}]: {json.dumps(rule)}",
    )


def _translate_peers(
    peers: Iterable[_Object], direction: Direction, namespace: str
) -> Iterator[Peer]:
    for peer in peers:
        _check_fields(peer, ("ipBlock", "podSelector", "namespaceSelector"))
        if (listed := peer.get("ipBlock")) is not None:
            _check_fields(listed, ("cidr", "except"))
            excepted = tuple(map(_parse_cidr, listed.get("except") or ()))
            block = Block(_parse_cidr(listed["cidr"]), excepted)
            yield from _add_nodes(block) if direction == "ingress" else (block,)
        elif all(value is None for value in peer.values()):
            raise ValueError("the API server has omitted a kind of peer that it does not serve")
        else:
            yield _translate_pods(peer, namespace)


def _add_nodes(block: Block) -> tuple[Peer, Peer]:
    """Apply both the ``cidr`` and the ``except`` of an ingress ipBlock to Nodes' addresses."""
    excepted = tuple(
        Block(each) for each in block.excepted if each.version == block.network.version
    )
    by_address = block._replace(excepted_nodes=NodeSelector(excepted)) if excepted else block
    return by_address, NodeSelector((block,))


def _translate_pods(peer: _Object, namespace: str) -> Selector:
    requirements = list(_translate_selector(peer.get("podSelector") or {}, model.POD_LABEL_PREFIX))
    if (namespaces := peer.get("namespaceSelector")) is None:
        requirements.append(Requirement(model.NAMESPACE, frozenset([namespace])))
    else:
        requirements.append(Requirement(model.NAMESPACE))
        requirements += _translate_selector(namespaces, model.NAMESPACE_LABEL_PREFIX)
    return build_selector(*requirements, **{selectors.IS_POD: "yes"})


def _translate_selector(selector: _Object, prefix: str) -> Iterator[Requirement]:
    _check_fields(selector, ("matchLabels", "matchExpressions"))
    for key, value in (selector.get("matchLabels") or {}).items():
        yield Requirement(prefix + key, frozenset([str(value)]))
    for each in selector.get("matchExpressions") or ():
        values = frozenset(map(str, each.get("values") or ()))
        yield {
            "In": Requirement(prefix + each["key"], values),
            "NotIn": Requirement(prefix + each["key"], values, is_negated=True),
            "Exists": Requirement(prefix + each["key"]),
            "DoesNotExist": Requirement(prefix + each["key"], is_negated=True),
        }[each["operator"]]


def _translate_port(entry: _Object) -> PortRange | NamedPort:
    _check_fields(entry, ("protocol", "port", "endPort"))
    protocol, port = (entry.get("protocol") or "TCP").lower(), entry.get("port")
    if protocol not in selectors.PROTOCOLS:
        raise ValueError(f"unknown protocol {protocol}")
    if port is None:
        return PortRange(protocol)
    if isinstance(port, str):
        return NamedPort(protocol, port)
    ports = PortRange(protocol, int(port), int(entry.get("endPort") or port))
    if not 0 <= ports.first <= ports.last <= selectors.MAX_PORT:
        raise ValueError(f"invalid port range {ports}")
    return ports


def _parse_cidr(text: str) -> Network:
    """Parse a CIDR as Kubernetes does: it ignores host bits, and leading zeros in IPv4."""
    address, _, length = text.partition("/")
    if ":" not in address:
        address = ".".join(str(int(octet)) for octet in address.split("."))
    return ip_network(f"{address.partition('%')[0]}/{length}", strict=False)


def _check_fields(object_: _Object, known: Collection[str]) -> None:
    if unknown := object_.keys() - set(known):
        raise ValueError(f"unknown field {min(unknown)}")
