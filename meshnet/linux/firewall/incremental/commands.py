"""Encodes the most frequent `nft` commands as netlink requests, exactly as `nft` does. Sans-IO.

A run of `nft` reads all chains and sets, and waits for an RCU grace period when it exits. That
takes 15 ms or more, whereas the kernel needs about 1 ms for a few new chains.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from ipaddress import ip_network

from meshnet.linux.firewall.nftables import FAMILIES
from meshnet.linux.netlink import Flags, RequestMessage, pack_attr, pack_str

# linux/netfilter/nf_tables.h. The attributes of each message are numbered in the order in which
# `_pack_fields` receives them.
_NEWCHAIN, _DELCHAIN, _NEWRULE, _DELRULE, _NEWSET, _DELSET = (
    10 << 8 | n for n in (3, 5, 6, 8, 9, 11)
)
_VERDICTS = {"drop": 0, "accept": 1, "jump": -3, "goto": -4}
_VERDICT_REGISTER, _REGISTER = 0, 8  # NFT_REG_VERDICT, NFT_REG32_00
_EQUAL, _NOT_EQUAL, _AT_MOST, _AT_LEAST = 0, 1, 3, 5
_META_NFPROTO, _META_L4PROTO = 15, 16
_NETWORK_HEADER, _TRANSPORT_HEADER = 1, 2
_SET_ID, _SET_USERDATA = 10, 13
_NLM_F_APPEND = 0x800
_HEADER = struct.pack(">BBH", FAMILIES["inet"], 0, 0)

_PROTOCOLS = {"tcp": 6, "udp": 17, "sctp": 132}
# The offset and the size of each address in its header.
_ADDRESSES = {
    ("ip", "saddr"): (12, 4),
    ("ip", "daddr"): (16, 4),
    ("ip6", "saddr"): (8, 16),
    ("ip6", "daddr"): (24, 16),
}
# The number by which `nft` knows each data type when it lists a set, and the type's padded size.
_TYPES = {"ipv4_addr": (7, 4), "ipv6_addr": (8, 16), "inet_proto": (12, 4), "inet_service": (13, 4)}
_TYPE_BITS = 6
# NFTNL_UDATA_SET_KEYBYTEORDER, its length, and BYTEORDER_BIG_ENDIAN.
_BIG_ENDIAN_KEYS = struct.pack("=BBI", 0, 4, 2)


class UnsupportedCommandError(Exception):
    """A command needs `nft`."""


def pack_commands(commands: Iterable[str]) -> list[RequestMessage]:
    """Encode commands of `model.Changes`. Raises UnsupportedCommandError."""
    return [_pack_command(command.split(), number) for number, command in enumerate(commands, 1)]


def _pack_command(words: list[str], number: int) -> RequestMessage:
    match words:
        case ["add", "chain", "inet", table, name]:
            kind, flags, body = _NEWCHAIN, Flags.CREATE, _pack_fields(table, None, name)
        case ["flush", "chain", "inet", table, name]:
            kind, flags, body = _DELRULE, Flags.ACK, _pack_fields(table, name)
        case ["delete", "chain", "inet", table, name]:
            kind, flags, body = _DELCHAIN, Flags.ACK, _pack_fields(table, None, name)
        case ["add", "rule", "inet", table, chain, *rule]:
            expressions = b"".join(_pack_rule(rule))
            body = _pack_fields(table, chain, None, expressions)
            return _NEWRULE, int(Flags.CREATE) | _NLM_F_APPEND, _HEADER + body
        case ["table", "inet", table, "{", "set", name, "{", "type", *key, "};", "}"]:
            kind, flags, body = _NEWSET, Flags.CREATE, _pack_set(table, name, key, number)
        case ["delete", "set", "inet", table, name]:
            kind, flags, body = _DELSET, Flags.ACK, _pack_fields(table, name)
        case _:
            raise UnsupportedCommandError
    return kind, int(flags), _HEADER + body


def _pack_set(table: str, name: str, key: list[str], id_: int) -> bytes:
    types = [each.removesuffix(";") for each in key[::2]]
    if not (_TYPES.keys() >= set(types) and types[0].endswith("_addr") and {*key[1::2]} <= {"."}):
        raise UnsupportedCommandError
    type_number = size = 0
    for each in types:
        type_number, size = type_number << _TYPE_BITS | _TYPES[each][0], size + _TYPES[each][1]
    body = _pack_fields(table, name, None, type_number, size) + pack_attr(_SET_ID, id_.to_bytes(4))
    return body + pack_attr(_SET_USERDATA, _BIG_ENDIAN_KEYS)


def _pack_rule(words: list[str]) -> Iterator[bytes]:
    """Yield the expressions of a rule, which matches addresses and ports, and has a verdict."""
    family = ""
    while True:
        match words:
            case [("ip" | "ip6") as ip, "saddr" | "daddr", *_] if not family:
                family = ip
                yield _pack_meta(_META_NFPROTO) + _pack_comparison(_EQUAL, bytes([FAMILIES[ip]]))
            case [ip, "daddr", ".", "meta", "l4proto", ".", "th", "dport", name, *rest] if (
                ip == family
            ):
                offset, size = _ADDRESSES[ip, "daddr"]
                yield _pack_payload(_NETWORK_HEADER, offset, size)
                yield _pack_meta(_META_L4PROTO, _REGISTER + size // 4)
                yield _pack_payload(_TRANSPORT_HEADER, 2, 2, _REGISTER + size // 4 + 1)
                yield _pack_lookup(name, is_negated=False)
                words = rest
            case [ip, ("saddr" | "daddr") as field, "!=", value, *rest] if ip == family:
                yield _pack_address_match(*_ADDRESSES[ip, field], value, is_negated=True)
                words = rest
            case [ip, ("saddr" | "daddr") as field, value, *rest] if ip == family:
                yield _pack_address_match(*_ADDRESSES[ip, field], value, is_negated=False)
                words = rest
            case ["meta", "l4proto", name, *rest] if name in _PROTOCOLS:
                yield _pack_meta(_META_L4PROTO)
                yield _pack_comparison(_EQUAL, bytes([_PROTOCOLS[name]]))
                words = rest
            case ["th", "dport", ports, *rest]:
                yield _pack_port_match(ports)
                words = rest
            case ["accept" | "drop"] | ["jump" | "goto", _]:
                verdict = _pack_fields(None, _pack_fields(_VERDICTS[words[0]], *words[1:]))
                yield _pack_expression("immediate", _VERDICT_REGISTER, verdict)
                return
            case _:
                raise UnsupportedCommandError


def _pack_address_match(offset: int, size: int, value: str, *, is_negated: bool) -> bytes:
    if value.startswith("@"):
        load = _pack_payload(_NETWORK_HEADER, offset, size)
        return load + _pack_lookup(value, is_negated=is_negated)
    try:
        network = ip_network(value)
    except ValueError:
        raise UnsupportedCommandError from None
    prefix, mask = network.network_address.packed, b""
    if len(prefix) != size:
        raise UnsupportedCommandError
    if network.prefixlen and not network.prefixlen % 8:
        prefix = prefix[: network.prefixlen // 8]
    else:
        operands = _pack_fields(network.netmask.packed), _pack_fields(bytes(size))
        mask = _pack_expression("bitwise", _REGISTER, _REGISTER, size, *operands)
    comparison = _pack_comparison(_NOT_EQUAL if is_negated else _EQUAL, prefix)
    return _pack_payload(_NETWORK_HEADER, offset, len(prefix)) + mask + comparison


def _pack_port_match(text: str) -> bytes:
    match [int(each).to_bytes(2) if each.isdecimal() else None for each in text.split("-")]:
        case [bytes(port)]:
            comparisons = _pack_comparison(_EQUAL, port)
        case [bytes(first), bytes(last)]:
            comparisons = _pack_comparison(_AT_LEAST, first) + _pack_comparison(_AT_MOST, last)
        case _:
            raise UnsupportedCommandError
    return _pack_payload(_TRANSPORT_HEADER, 2, 2) + comparisons


def _pack_lookup(reference: str, *, is_negated: bool) -> bytes:
    if not reference.startswith("@"):
        raise UnsupportedCommandError
    return _pack_expression("lookup", reference[1:], _REGISTER, None, None, int(is_negated))


def _pack_meta(key: int, register: int = _REGISTER) -> bytes:
    return _pack_expression("meta", register, key)


def _pack_payload(header: int, offset: int, size: int, register: int = _REGISTER) -> bytes:
    return _pack_expression("payload", register, header, offset, size)


def _pack_comparison(operator: int, value: bytes) -> bytes:
    return _pack_expression("cmp", _REGISTER, operator, _pack_fields(value))


def _pack_expression(name: str, *fields: str | int | bytes | None) -> bytes:
    return _pack_fields(_pack_fields(name, _pack_fields(*fields)))


def _pack_fields(*fields: str | int | bytes | None) -> bytes:
    """Encode netlink attributes whose types count from 1. None stands for an absent one."""
    packed = []
    for kind, field in enumerate(fields, 1):
        if isinstance(field, str):
            packed.append(pack_attr(kind, pack_str(field)))
        elif isinstance(field, int):
            packed.append(pack_attr(kind, field.to_bytes(4, signed=True)))
        elif field is not None:
            packed.append(pack_attr(kind, field))
    return b"".join(packed)
