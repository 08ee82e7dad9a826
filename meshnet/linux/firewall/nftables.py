"""Loads nftables rules with `nft`; reads them, and updates sets, through netlink.

`nft` takes 10 ms to start, whereas netlink updates 10,000 elements in 50 ms. Set elements use the
kernel's key format: network byte order, each concatenated field padded to four bytes. The output
of `nft list` is never parsed, because it varies by version and can fail on others' newer rules.
"""

from __future__ import annotations

import contextlib
import errno
import math
import re
import select
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from meshnet.errors import FastPathError
from meshnet.ids import PeerName
from meshnet.linux import kernel
from meshnet.linux.commands import run_program
from meshnet.linux.netlink import (
    NETLINK_NETFILTER,
    NFGENMSG,
    NLA_F_NESTED,
    Flags,
    RequestMessage,
    exchange,
    open_batch_socket,
    pack_attr,
    pack_str,
    parse_attrs,
    parse_messages,
    parse_str,
    request_transaction,
)

# linux/netfilter/nfnetlink.h, linux/netfilter/nf_tables.h
_SUBSYSTEM = 10
_BATCH_BEGIN = 0x10
_BATCH_END = 0x11
_NEWTABLE = _SUBSYSTEM << 8 | 0
_GETTABLE = _SUBSYSTEM << 8 | 1
_DELTABLE = _SUBSYSTEM << 8 | 2
_GETCHAIN = _SUBSYSTEM << 8 | 4
_GETRULE = _SUBSYSTEM << 8 | 7
_NEWSETELEM = _SUBSYSTEM << 8 | 12
_GETSETELEM = _SUBSYSTEM << 8 | 13
_DELSETELEM = _SUBSYSTEM << 8 | 14
_NEWGEN = _SUBSYSTEM << 8 | 15
_GETGEN = _SUBSYSTEM << 8 | 16
_GETOBJ = _SUBSYSTEM << 8 | 19
FAMILIES = {"inet": 1, "ip": 2, "netdev": 5, "bridge": 7, "ip6": 10}
_NOTIFICATIONS = 1 << 6  # NFNLGRP_NFTABLES
_LIST_SET, _LIST_ELEMENTS = 2, 3
_TABLE_NAME = 1
_RULE_CHAIN = 2
_CHAIN_TABLE, _CHAIN_NAME, _CHAIN_HOOK, _CHAIN_POLICY, _CHAIN_TYPE = 1, 3, 4, 5, 7
_HOOK_NUMBER = 1
_HOOKS = {1: "input", 2: "forward"}
_TABLE_FLAGS, _TABLE_HANDLE, _DORMANT = 2, 4, 0x1
_GEN_ID = 1
_LIST_ELEM, _ELEM_KEY, _ELEM_DATA, _ELEM_EXPIRATION, _ELEM_EXPR = 1, 1, 2, 5, 7
_DATA_VALUE, _DATA_VERDICT, _EXPR_DATA = 1, 2, 2
_VERDICT_CODE, _VERDICT_CHAIN, _GOTO = 1, 2, -4
_OBJ_NAME, _OBJ_DATA = 2, 4
_COUNTER_PACKETS = 2

NO_SUBSYSTEM = (errno.EINVAL, errno.EPROTONOSUPPORT)
"""The errors of a valid request if the kernel lacks its nfnetlink subsystem, or nfnetlink."""

# A netlink attribute holds at most 64 KiB.
_MAX_ELEMENTS_PER_MESSAGE = 500
# Limit per event-loop iteration; any remaining notification keeps the socket readable.
_MAX_DRAIN_S = 0.001
# NLMSG_GOODSIZE, the largest datagram of notifications.
MAX_NOTIFICATION_BYTES = 8192
TRACE_PREFIX = "meshnet_trace_"
"""Starts the names of the tables that exist only while `meshnet diagnose` traces its probes."""
_IGNORABLE_TABLES = (b"kube-proxy\0", b"meshnet_policy_", b"meshnet_services_", b"meshnet_samples_")
# The attribute that names the chain, in the messages that create or delete a chain or a rule.
_CHAIN_ATTRIBUTES = {
    _SUBSYSTEM << 8 | 3: 3,
    _SUBSYSTEM << 8 | 5: 3,
    _SUBSYSTEM << 8 | 6: 2,
    _SUBSYSTEM << 8 | 8: 2,
}
# Writers retry a rejected table every few seconds, and each probe runs `nft`.
_ABSENCE_TTL_S = 60.0
_PROBE_TIMEOUT = "ct timeout probe { protocol tcp; policy = { close_wait: 1 }; }\n"
_probed: dict[kernel.KernelFeature, tuple[bool, float]] = {}
"""Whether each probed feature is missing, and until when that result is valid."""


class TableId(NamedTuple):
    """The identity of an nftables table. ``family`` uses the `nft` spelling."""

    family: str
    name: str


class FilterChain(NamedTuple):
    """An nftables base chain on the "input" or "forward" ``hook``."""

    table: TableId
    name: str
    hook: str
    drops_by_default: bool = False


class ElementChange(NamedTuple):
    """Keys to remove from a set, then elements to add.

    Each added key has its map data, the name of the chain that a verdict map goes to, or nothing.
    """

    table: TableId
    set_name: str
    add: Mapping[bytes, bytes | str]
    remove: Iterable[bytes]


class NotificationSocket:
    """A socket that is readable after any change to the host's nftables ruleset. Raises OSError.

    It calls ``ignore_generation`` with the generation id of each transaction that has changed only
    the objects of kube-proxy, of the policy enforcer, of the balancer or of the live view. They do
    that all the time, and it affects no other rule.
    """

    def __init__(self, ignore_generation: Callable[[int], None] = lambda _: None) -> None:
        self._socket = open_notification_socket()
        # libuv stops watching a socket that has overflowed (see `monitor.ChangeSocket`).
        self._poll = select.epoll()
        self._poll.register(self._socket, select.EPOLLIN)
        self._ignore_generation = ignore_generation
        self._has_overflowed = False
        # The socket may have missed the beginning of the first transaction.
        self._is_transaction_ignorable = False

    def fileno(self) -> int:
        return self._poll.fileno()

    def drain(self) -> bool:
        """Read a bounded batch of notifications; return True unless all are ignorable."""
        is_relevant, deadline = self._has_overflowed, time.monotonic() + _MAX_DRAIN_S
        while time.monotonic() < deadline:
            try:
                data = self._socket.recv(MAX_NOTIFICATION_BYTES)
            except BlockingIOError:
                self._has_overflowed = False
                break
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                # The kernel reports this once, and discards notifications until the queue is empty.
                is_relevant = self._has_overflowed = True
                self._is_transaction_ignorable = False
            else:
                for kind, body in parse_messages(data):
                    if kind == _NEWGEN:  # This message ends a transaction.
                        if self._is_transaction_ignorable:
                            self._ignore_generation(_parse_generation(body))
                        self._is_transaction_ignorable = not self._has_overflowed
                    elif not _is_ignorable(kind, body):
                        is_relevant, self._is_transaction_ignorable = True, False
        return is_relevant

    def close(self) -> None:
        self._poll.close()
        self._socket.close()


def open_notification_socket() -> socket.socket:
    """Open a non-blocking socket that receives all nftables notifications. Raises OSError."""
    kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
    notifications = socket.socket(socket.AF_NETLINK, kind, NETLINK_NETFILTER)
    try:
        notifications.bind((0, _NOTIFICATIONS))
    except OSError:
        notifications.close()
        raise
    return notifications


def build_table_mark(table: TableId) -> bytes:
    """Return the bytes that occur in every notification about a table or its content."""
    return pack_attr(_TABLE_NAME, pack_str(table.name))


def ends_transaction(datagram: bytes) -> bool:
    """Return True for the datagram that follows all other notifications of a transaction."""
    return next(parse_messages(datagram))[0] == _NEWGEN


def _is_ignorable(kind: int, body: bytes) -> bool:
    """Return True for a change within the `_IGNORABLE_TABLES`, or in a chain of kube-proxy."""
    if TRACE_PREFIX.encode() in body:
        return True
    if kind in (_NEWTABLE, _DELTABLE):
        return False
    # Every object's first attribute is its table, and its chain is among the next two.
    values = dict(islice(parse_attrs(body[NFGENMSG.size :]), 3))
    chain = values.get(_CHAIN_ATTRIBUTES.get(kind, 0), b"")
    table = values.get(_TABLE_NAME, b"")
    return table.startswith(_IGNORABLE_TABLES) or chain.startswith(b"KUBE-")


def load(rules: str) -> None:
    """Apply an nftables script atomically by running `nft`.

    Rules that need a missing kernel feature are replaced by its fallback. Raises FastPathError,
    which names the missing features that have none.
    """
    try:
        _run_nft(rules)
    except FastPathError as error:
        missing = _find_missing(rules) if _is_rejection(error) else []
        if not missing:
            raise
        for feature in missing:
            rules = re.sub(*feature.fallback, rules) if feature.fallback else rules
        if needed := [each.absence for each in missing if each.is_needed_by(rules)]:
            raise FastPathError("; ".join(needed)) from error
        _run_nft(rules)
        kernel.worked_around.update(missing)


def _run_nft(script: str, *options: str) -> None:
    try:
        run_program("nft", *options, "-f", "-", stdin=script, raises=FastPathError)
    except FileNotFoundError:
        raise FastPathError(kernel.NFT.absence) from None


def _is_rejection(error: FastPathError) -> bool:
    """Return True if `nft` has exited with an error, unlike after a timeout or a crash."""
    return str(error).startswith("nft failed")


def _find_missing(script: str) -> list[kernel.KernelFeature]:
    """Return the missing kernel features that a script needs. Raises FastPathError."""
    if lacks_nftables():
        raise FastPathError(kernel.NFTABLES.absence)
    for group in (kernel.FAMILIES.values(), kernel.EXPRESSIONS):
        if missing := [each for each in group if each.is_needed_by(script) and _lacks(each)]:
            return missing
    return []


def _lacks(feature: kernel.KernelFeature) -> bool:
    """Like `lacks_feature`, but cached, and False if the probe is inconclusive."""
    is_missing, expiry = _probed.get(feature, (False, -math.inf))
    if time.monotonic() >= expiry:
        try:
            is_missing = lacks_feature(feature)
        except FastPathError, OSError:
            return False
        _probed[feature] = is_missing, time.monotonic() + _ABSENCE_TTL_S if is_missing else math.inf
    return is_missing


def lacks_feature(feature: kernel.KernelFeature) -> bool:
    """Return True if the kernel rejects the probe of a part of nftables, which is not committed.

    Raises FastPathError or OSError if the probe cannot tell.
    """
    is_family = feature in kernel.FAMILIES.values()
    objects = "counter probe { }\n" * ("counter name" in feature.probe)
    objects += _PROBE_TIMEOUT * ("ct timeout" in feature.probe)
    script = f"table {feature.family} meshnet {{\n{objects}chain c {{\n{feature.probe}\n}}\n}}\n"
    if not _is_rejected(script):
        return False
    # The control experiment: all but the feature must work. The probe is then repeated, because a
    # transient failure, such as ENOMEM, would otherwise disable the feature.
    read_generation()
    _run_nft("" if is_family else f"table {feature.family} meshnet {{ }}\n", "--check")
    return _is_rejected(script)


def _is_rejected(script: str) -> bool:
    try:
        _run_nft(script, "--check")
    except FastPathError as error:
        if not _is_rejection(error):
            raise
        return True
    return False


def lacks_nftables() -> bool:
    """Return True if the kernel lacks nftables as a whole, or even nfnetlink."""
    try:
        read_generation()
    except OSError as error:
        return error.errno in NO_SUBSYSTEM
    return False


def lacks_family(family: str) -> bool:
    """Return True if the kernel lacks an nftables family, or nftables as a whole.

    The probe is a table without a name. nf_tables_newtable in Linux rejects it with EINVAL, but
    first checks the family (since commit f1082dd31fe4).
    """
    try:
        run_transaction([(_NEWTABLE, int(Flags.ACK), NFGENMSG.pack(FAMILIES[family], 0, 0))])
    except OSError as error:
        return error.errno in (errno.EOPNOTSUPP, errno.EPROTONOSUPPORT)
    return False


def get_table_name(peer: PeerName) -> str:
    """Return the name of the nftables tables that this peer's node owns."""
    return f"meshnet_{peer.short}"


def remove_table(table: TableId) -> None:
    """Delete an nftables table if it exists."""
    with contextlib.suppress(FastPathError):
        _run_nft(f"delete table {table.family} {table.name}\n")


def change_elements(changes: Iterable[ElementChange]) -> None:
    """Apply changes to the elements of nftables sets in one transaction. Raises OSError."""
    if requests := pack_element_changes(changes):
        run_transaction(requests)


def pack_element_changes(changes: Iterable[ElementChange]) -> list[RequestMessage]:
    """Encode changes to the elements of nftables sets as requests for `run_transaction`."""
    requests = []
    for table, name, add, remove in changes:
        for message_type, flags, pending in (
            (_DELSETELEM, Flags.ACK, [_pack_element(key, b"") for key in remove]),
            (_NEWSETELEM, Flags.REPLACE, [_pack_element(*element) for element in add.items()]),
        ):
            for start in range(0, len(pending), _MAX_ELEMENTS_PER_MESSAGE):
                batch = b"".join(pending[start : start + _MAX_ELEMENTS_PER_MESSAGE])
                body = _pack_set_id(table, name) + _pack_nested(_LIST_ELEMENTS, batch)
                requests.append((message_type, int(flags), body))
    return requests


def run_transaction(
    requests: Sequence[RequestMessage], reused: socket.socket | None = None
) -> None:
    """Run nftables requests atomically. Raises OSError.

    Closing a socket after a deletion waits for an RCU grace period (nft_rcv_nl_event in Linux), so
    a frequent caller passes a ``reused`` one from `open_batch_socket`.
    """
    header = NFGENMSG.pack(0, 0, _SUBSYSTEM)
    begin, end = ((kind, int(Flags.ACK), header) for kind in (_BATCH_BEGIN, _BATCH_END))
    with contextlib.ExitStack() as stack:
        s = reused or stack.enter_context(open_batch_socket(NETLINK_NETFILTER))
        request_transaction(s, begin, requests, end)


def list_tables() -> list[TableId]:
    """Return the host's nftables tables, except those of the arp family. Raises OSError."""
    responses = exchange(_GETTABLE, Flags.DUMP, NFGENMSG.pack(0, 0, 0), NETLINK_NETFILTER)
    return [
        TableId(family, parse_str(values[_TABLE_NAME]))
        for family, values in _parse_objects(responses)
    ]


def list_filter_chains() -> list[FilterChain]:
    """Return the nftables filter chains on the input and forward hooks. Raises OSError."""
    found = []
    for table, chain in _iter_base_chains("filter"):
        number = int.from_bytes(dict(parse_attrs(chain[_CHAIN_HOOK]))[_HOOK_NUMBER], "big")
        if number in _HOOKS:
            drops = chain[_CHAIN_POLICY] == bytes(4)
            found.append(FilterChain(table, parse_str(chain[_CHAIN_NAME]), _HOOKS[number], drops))
    return found


def list_nat_tables() -> list[TableId]:
    """Return the table of each chain of the type nat. Raises OSError."""
    return [table for table, _ in _iter_base_chains("nat")]


def _iter_base_chains(type_: str) -> Iterator[tuple[TableId, Mapping[int, bytes]]]:
    # Only base chains have a type, and they are a few among up to ten thousand chains.
    mark = pack_attr(_CHAIN_TYPE, pack_str(type_))
    responses = exchange(
        *(_GETCHAIN, Flags.DUMP, NFGENMSG.pack(0, 0, 0), NETLINK_NETFILTER),
        chunk_filter=lambda chunk: mark in chunk,
    )
    for family, chain in _parse_objects(responses):
        if parse_str(chain.get(_CHAIN_TYPE, b"")) == type_:
            yield TableId(family, parse_str(chain[_CHAIN_TABLE])), chain


def is_dormant(table: TableId) -> bool:
    """Return True if the chains of an nftables table are disabled. Raises OSError."""
    return bool(int.from_bytes(_read_table(table)[_TABLE_FLAGS], "big") & _DORMANT)


def read_table_handle(table: TableId) -> int | None:
    """Return a number that changes when a table is replaced, or None without it. Raises OSError."""
    try:
        return int.from_bytes(_read_table(table)[_TABLE_HANDLE], "big")
    except FileNotFoundError:
        return None


def _read_table(table: TableId) -> dict[int, bytes]:
    body = _pack_table_id(table)
    [(_, values)] = _parse_objects(exchange(_GETTABLE, Flags.ACK, body, NETLINK_NETFILTER))
    return values


def read_rules(table: TableId, chain: str = "") -> list[bytes]:
    """Return the rules of a table, or of one chain, in the kernel's encoding. Raises OSError."""
    body = _pack_table_id(table)
    body += pack_attr(_RULE_CHAIN, pack_str(chain)) if chain else b""
    responses = exchange(_GETRULE, Flags.DUMP, body, NETLINK_NETFILTER)
    return [response[NFGENMSG.size :] for response in responses]


def read_elements(table: TableId, name: str) -> dict[bytes, bytes]:
    """Return the keys of an nftables set, each with its map data or ``b""``. Raises OSError."""
    return {
        _parse_value(each[_ELEM_KEY]): _parse_value(each.get(_ELEM_DATA, b""))
        for each in _dump_elements(table, name)
    }


def read_element_counters(table: TableId, name: str) -> dict[bytes, tuple[int, float]]:
    """Return each key of a dynamic set with its packet count and its remaining lifetime in seconds.

    Raises OSError.
    """
    found = {}
    # On Linux 5.10, the elements in a table of an earlier release have no counter.
    for each in (each for each in _dump_elements(table, name) if _ELEM_EXPR in each):
        counter = dict(parse_attrs(dict(parse_attrs(each[_ELEM_EXPR]))[_EXPR_DATA]))
        packets = int.from_bytes(counter[_COUNTER_PACKETS], "big")
        lifetime_s = int.from_bytes(each[_ELEM_EXPIRATION], "big") / 1000
        found[_parse_value(each[_ELEM_KEY])] = packets, lifetime_s
    return found


def read_generation() -> int:
    """Return the nftables generation id, which each transaction increments. Raises OSError."""
    [response] = exchange(_GETGEN, Flags.ACK, NFGENMSG.pack(0, 0, 0), NETLINK_NETFILTER)
    return _parse_generation(response)


def read_counters(table: TableId) -> dict[str, int]:
    """Return the packet counts of an nftables table's named counters, if any. Raises OSError."""
    body = _pack_table_id(table)
    counts = {}
    for _, values in _parse_objects(exchange(_GETOBJ, Flags.DUMP, body, NETLINK_NETFILTER)):
        packets = dict(parse_attrs(values[_OBJ_DATA])).get(_COUNTER_PACKETS, b"")
        counts[parse_str(values[_OBJ_NAME])] = int.from_bytes(packets, "big")
    return counts


def _dump_elements(table: TableId, name: str) -> Iterator[dict[int, bytes]]:
    for response in exchange(_GETSETELEM, Flags.DUMP, _pack_set_id(table, name), NETLINK_NETFILTER):
        listed = dict(parse_attrs(response[NFGENMSG.size :])).get(_LIST_ELEMENTS, b"")
        yield from (dict(parse_attrs(element)) for _, element in parse_attrs(listed))


def _parse_value(data: bytes) -> bytes:
    return dict(parse_attrs(data)).get(_DATA_VALUE, b"")


def _parse_generation(body: bytes) -> int:
    return int.from_bytes(dict(parse_attrs(body[NFGENMSG.size :]))[_GEN_ID], "big")


def _parse_objects(responses: Iterable[bytes]) -> Iterator[tuple[str, dict[int, bytes]]]:
    """Yield the family and the attributes of each dumped nftables object of a known family."""
    families = {number: name for name, number in FAMILIES.items()}
    for response in responses:
        if response[0] in families:
            yield families[response[0]], dict(parse_attrs(response[NFGENMSG.size :]))


def _pack_table_id(table: TableId) -> bytes:
    """Encode the start of a request. Every object's first attribute is its table."""
    return NFGENMSG.pack(FAMILIES[table.family], 0, 0) + build_table_mark(table)


def _pack_set_id(table: TableId, name: str) -> bytes:
    return _pack_table_id(table) + pack_attr(_LIST_SET, pack_str(name))


def _pack_element(key: bytes, data: bytes | str) -> bytes:
    packed = _pack_nested(_ELEM_KEY, pack_attr(_DATA_VALUE, key))
    if data and isinstance(data, str):
        verdict = pack_attr(_VERDICT_CODE, _GOTO.to_bytes(4, "big", signed=True))
        verdict += pack_attr(_VERDICT_CHAIN, pack_str(data))
        packed += _pack_nested(_ELEM_DATA, _pack_nested(_DATA_VERDICT, verdict))
    elif data and isinstance(data, bytes):
        packed += _pack_nested(_ELEM_DATA, pack_attr(_DATA_VALUE, data))
    return _pack_nested(_LIST_ELEM, packed)


def _pack_nested(kind: int, value: bytes) -> bytes:
    return pack_attr(kind | NLA_F_NESTED, value)
