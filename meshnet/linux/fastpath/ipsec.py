"""Encrypts fast path tunnels with the kernel's IPsec (XFRM).

wire.md section 5.13 specifies the ESP parameters. A policy in each direction requires ESP. Policies
are installed before the first SA and removed after the last, so if the node dies, traffic is
dropped rather than sent in plaintext. `LeakFilter` drops it if another program removes the
policies.

Packets that other local programs send to a tunnel port must not be encrypted, or any user could
inject authenticated frames. The kernel's tunnels therefore send from privileged ports, and the
outbound policy covers only those. A container's packet to that port through this host's NAT arrives
without ESP and is dropped here, as is third hosts' VXLAN routed through this host.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import os
import socket
import struct
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple, Self

from meshnet.errors import FastPathError
from meshnet.ids import Endpoint, PeerName
from meshnet.linux import kernel
from meshnet.linux.links import MIN_UNPRIVILEGED_PORT
from meshnet.linux.netlink import (
    Flags,
    RequestMessage,
    exchange,
    pack_attr,
    parse_attrs,
    request_batch,
)
from meshnet.linux.routing.rules import set_fwmark
from meshnet.ports import EspKey, Seal
from meshnet.wire.key_lifetime import REJECT_AFTER_S

# linux/xfrm.h
NETLINK_XFRM = 6
_NEW_SA, _DELETE_SA, _GET_SA = 0x10, 0x11, 0x12
_DELETE_POLICY, _GET_POLICY, _PUT_POLICY, _GET_COUNTS = 0x14, 0x15, 0x19, 0x25
_XFRMA_COUNTS, _XFRMA_TMPL, _XFRMA_ALG_AEAD, _XFRMA_REPLAY_ESN = 1, 5, 18, 23
_XFRMA_OFFLOAD_DEV = 28
_STATE_ESN = 128
_IN, _OUT, _FORWARDED = 0, 1, 2
_FOREVER = 2**64 - 1
# linux/in.h
_IP_XFRM_POLICY = 17

_ADDRESS_BYTES = 16
# destination, source, ports and their masks, family, prefix lengths, protocol, interface, user
_SELECTOR = struct.Struct("=16s16s2s2s2s2sHBBB3xiI")
# destination, SPI, protocol
_ID = struct.Struct("=16s4sB3x")
# soft and hard limits: bytes, packets, seconds since creation, seconds since first use
_LIFETIME = struct.Struct("=QQQQQQQQ")
_SPENT_BYTES, _STATS_BYTES = 32, 12
# The packet count and the wall-clock creation time within an SA's spent lifetime.
_SPENT = struct.Struct("=8xQQ")
_SOURCE_OFFSET = _SELECTOR.size + _ID.size
_SPENT_OFFSET = _SOURCE_OFFSET + _ADDRESS_BYTES + _LIFETIME.size
# sequence, reqid, family, mode, replay window, flags
_SA_END = struct.Struct("=IIHBBB7x")
# priority, index, direction, action, flags, share
_POLICY_END = struct.Struct("=IIBBBB4x")
_POLICY_ID_END = struct.Struct("=IB3x")
_SA_ID = struct.Struct("=16s4sHB1x")
# family, source, reqid, mode, share, optional, algorithms
_TEMPLATE_END = struct.Struct("=H2x16sIBBB1xIII")
_AEAD = struct.Struct("=64sII")
_ESN = struct.Struct("=IIIIII")
# Policy counts: in, out, forward. The per-socket counts follow.
_COUNTS = struct.Struct("=III")
# struct xfrm_user_offload: the index of the loopback device, and no flags
_OFFLOAD_TO_LOOPBACK = pack_attr(_XFRMA_OFFLOAD_DEV, struct.pack("=iB3x", 1, 0))

_CIPHER = b"rfc4106(gcm(aes))"
_ICV_BITS = 128
_REPLAY_WINDOW = 4096
# The packet limit of one AES-GCM key.
_HARD_PACKETS = 2**32
# The kernel ages an SA by the wall clock (xfrm_timer_handler in net/xfrm/xfrm_state.c), so a
# forward jump, as after a long suspend, would expire a new SA immediately. The node expires SAs
# itself; the kernel's limit only removes those of a killed node (wire.md section 5.13).
_HARD_SECONDS = 86400
# The current SA, the previous one, and one more for a peer that is slow to rekey.
_MAX_INBOUND_SAS = 3

# The lowest number wins, so the peers' policies and those of the host's own VPN precede this one.
_DEFAULT_PRIORITY = 2**31

_CPU_INFO = Path("/proc/cpuinfo")

_LOOPBACK = "127.0.0.1"
# A loopback probe that takes longer than this was dropped, for example by a firewall.
_PROBE_TIMEOUT_S = 1.0
# Delay for queues that cannot be probed, because of CPU affinity or a lost probe. It spans many
# scheduler slices, yet adds little to the node's shutdown time.
_DRAIN_DELAY_S = 0.2

_VERIFY_INTERVAL_S = 5.0
_UNKNOWN = -1

_Sa = tuple[str, int]
"""An SA's identity: (destination, SPI)."""
_Policy = tuple[int, int, int]
"""A policy's identity: (direction, port, mask of the source port bits that must be 0)."""

_ROOT = Path("/")
# The systemd unit hides /lib/modules, and a container may have none of these files.
_BUILD_RECORDS = "proc/config.gz", "boot/config-{}", "lib/modules/{}/modules.builtin"
_BUILT_IN_ESP = {b"CONFIG_INET6_ESP=y", b"kernel/net/ipv6/esp6.ko"}
_BUILT_IN_OFFLOAD = {b"CONFIG_INET6_ESP_OFFLOAD=y", b"kernel/net/ipv6/esp6_offload.ko"}


class _InstalledSa(NamedTuple):
    added_at: int
    source: bytes
    sa: _Sa


class _HostState:
    """The IPsec policies and SAs installed for one remote host."""

    def __init__(self, seal: Seal) -> None:
        self.seal = seal
        self.policies: set[_Policy] = set()
        self.inbound: list[_Sa] = []
        self.outbound: _Sa | None = None
        self.expires_at: dict[_Sa, float] = {}

    def pop_expired_sas(self, now: float) -> list[_Sa]:
        """Forget the expired SAs and return them for deletion."""
        expired = [sa for sa, expires_at in self.expires_at.items() if now >= expires_at]
        for sa in expired:
            del self.expires_at[sa]
            if sa in self.inbound:
                self.inbound.remove(sa)
        return expired


class Ipsec:
    """Manages the XFRM policies and SAs for a node's tunnels, which listen on UDP ``port``."""

    def __init__(self, peer: PeerName, port: int, *, any_source: bool = False) -> None:
        """Probe for ESP support by installing a loopback SA. Raises OSError if that fails."""
        self.ipv6_risk = ""
        """Why the latest outbound key for IPv6 was not installed, or an empty string."""
        self._port = port
        self._source_zeros = 0 if any_source else 0xFFFF & -MIN_UNPRIVILEGED_PORT
        self._reqid = _reqid(peer)
        self._hosts: dict[str, _HostState] = {}
        self._policy_count = _UNKNOWN
        """The kernel's total policy count when this node's policies were last verified."""
        self._verify_at = 0.0
        self._has_had_keys = False
        self._has_requested_offload = False
        with _install_loopback_sa(self._reqid):
            pass

    @classmethod
    def open(cls, peer: PeerName, port: int, *, any_source: bool = False) -> Self | None:
        """Return an IPsec manager, or None if ESP with AES-GCM is unsupported or not permitted.

        Pass ``any_source`` if the tunnels may also send from unprivileged ports.
        """
        try:
            return cls(peer, port, any_source=any_source)
        except OSError:
            return None

    def adopt(self, seals: Mapping[str, Seal]) -> None:
        """Manage the policies and SAs that a predecessor has installed. Raises OSError.

        The SAs stay as they are, with their sequence numbers and replay windows.
        """
        self._has_had_keys = True
        by_source: dict[bytes, _HostState] = {}
        for host, seal in seals.items():
            state = by_source[_pack_address(host)] = self._hosts[host] = _HostState(seal)
            state.policies = self._get_desired_policies(seal)
            state.outbound = (host, seal.outbound.spi) if seal.outbound is not None else None
        for added_at, source, sa in sorted(_list_sas(self._reqid)):
            if (owner := by_source.get(source)) is not None:
                owner.inbound.append(sa)
            if (owner := owner or self._hosts.get(sa[0])) is not None:
                age_s = max(0.0, time.time() - added_at)
                owner.expires_at[sa] = _now() + REJECT_AFTER_S - age_s

    def seal(self, host: str, seal: Seal, source: str = "") -> None:
        """Require ESP for tunnel traffic with ``host``, and install its keys.

        ``source`` is the tunnel's local address, by default the source address of the route.
        Previous inbound keys stay valid for a while. Raises OSError if the policies cannot be
        installed. A rejected key raises nothing, because the policies then drop all traffic.
        """
        state = self._hosts.setdefault(host, _HostState(seal))
        state.seal = seal
        desired = self._get_desired_policies(seal)
        if missing := desired - state.policies:
            state.policies |= missing  # Record first, so that a partial failure is cleaned up.
            self._policy_count = _UNKNOWN
            _send_batch([_build_policy_update(host, each, self._reqid) for each in missing])
        try:
            self._install_keys(host, state, seal, source or _find_source_address(host))
        except OSError as error:
            if ":" in host and error.errno == errno.EPROTONOSUPPORT:
                kernel.worked_around.add(kernel.ESP6)

    def _load_offload_module(self) -> None:
        """Try once to load esp4_offload, which gives later SAs GSO and GRO.

        An SA that asks for hardware offload makes the kernel request the module by its alias
        (xfrm_get_type_offload in net/xfrm/xfrm_state.c). That needs no CAP_SYS_MODULE, and modprobe
        applies its blacklist to an alias.
        """
        if not self._has_requested_offload:
            self._has_requested_offload = True
            request = _install_loopback_sa(self._reqid, _LOOPBACK, _OFFLOAD_TO_LOOPBACK)
            with contextlib.suppress(OSError), request:
                pass

    def _install_keys(self, host: str, state: _HostState, seal: Seal, source: str) -> None:
        if ":" not in host:
            self._load_offload_module()
        inbound = (source, seal.inbound.spi)
        if inbound not in state.inbound:
            self._has_had_keys = True
            state.inbound.append(inbound)
            state.expires_at[inbound] = _now() + REJECT_AFTER_S
            _send_batch([_build_sa_add(host, source, seal.inbound, self._reqid, is_inbound=True)])
        if ":" in host:
            self.ipv6_risk = find_offload_risk()
        if seal.outbound is not None and not (":" in host and self.ipv6_risk):
            outbound, previous = (host, seal.outbound.spi), state.outbound
            if outbound != previous:
                state.outbound = outbound
                state.expires_at[outbound] = _now() + REJECT_AFTER_S
                _send_batch([_build_sa_add(source, host, seal.outbound, self._reqid)])
                _send_batch([_build_sa_delete(previous)] if previous is not None else [])
        while len(state.inbound) > _MAX_INBOUND_SAS:
            # Keep the oldest SA until a newer one has carried a packet: sessions may be replaced
            # several times before the peer learns of any newer key.
            is_oldest_replaced = any(map(_has_packets, state.inbound[1:]))
            _send_batch([_build_sa_delete(state.inbound.pop(0 if is_oldest_replaced else 1))])

    def list_tunnels(self) -> set[Endpoint]:
        """Return the remote ends that require ESP. The port is 0 for a host's inbound traffic."""
        return {
            Endpoint(host, 0 if direction == _IN else port)
            for host, state in self._hosts.items()
            for direction, port, _ in state.policies
        }

    def remove_stale_policies(self) -> None:
        """Remove closed tunnels' IPsec policies, which could block traffic. Raises OSError."""
        for host, state in self._hosts.items():
            stale = state.policies - self._get_desired_policies(state.seal)
            self._remove_policies(host, state, stale)

    def remove_host(self, host: str) -> None:
        """Remove a host's SAs and policies once nothing is sent to it. Raises OSError."""
        state = self._hosts.pop(host, None)
        if state is not None:
            sas = (*state.inbound, state.outbound)
            _send_batch([_build_sa_delete(sa) for sa in sas if sa is not None])
            self._remove_policies(host, state, state.policies.copy())

    def check(self) -> None:
        """Delete expired SAs, and raise FastPathError if another process removed a policy.

        The policies are dumped only periodically, or when the kernel's total count changes.
        """
        now = _now()
        if not self._hosts:
            return
        expired = [sa for state in self._hosts.values() for sa in state.pop_expired_sas(now)]
        _send_batch([_build_sa_delete(sa) for sa in expired])
        if (count := _count_policies()) != self._policy_count or now >= self._verify_at:
            expected = sum(len(state.policies) for state in self._hosts.values())
            if len(list(_list_policy_ids(self._reqid, max_priority=0))) < expected:
                raise FastPathError("another process removed the fast path's IPsec policies")
            self._policy_count, self._verify_at = count, now + _VERIFY_INTERVAL_S

    def flush_keys(self) -> None:
        """Delete all SAs and drain decrypted packets, so the port can close. Raises OSError."""
        for state in self._hosts.values():
            sas = (*state.inbound, state.outbound)
            _send_batch([_build_sa_delete(sa) for sa in sas if sa is not None])
            state.inbound.clear()
            state.outbound = None
        if self._has_had_keys:  # Includes the keys of a host that was just removed.
            _drain_decrypted_packets(self._reqid)

    def close(self) -> None:
        for host in list(self._hosts):
            with contextlib.suppress(OSError):
                self.remove_host(host)

    def _remove_policies(self, host: str, state: _HostState, policies: set[_Policy]) -> None:
        if policies:
            state.policies -= policies
            self._policy_count = _UNKNOWN
            _send_batch([_build_policy_delete(host, policy) for policy in policies])

    def _get_desired_policies(self, seal: Seal) -> set[_Policy]:
        desired = {(_IN, self._port, 0)}
        if seal.outbound is not None:
            desired |= {(_OUT, seal.port, self._source_zeros), (_FORWARDED, seal.port, 0)}
        return desired


def _now() -> float:
    """Return the time by which keys age. Unlike `time.monotonic`, it advances during a suspend."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def lacks_aes_instructions() -> bool:
    """Return True if the kernel lists the CPU's features, as on x86 and Arm, and omits AES.

    libsodium's answer would not do, because its AES-GCM also needs AVX.
    """
    with contextlib.suppress(OSError), _CPU_INFO.open(encoding="ascii", errors="replace") as lines:
        for line in lines:
            if line.startswith(("flags", "Features")):
                return "aes" not in line.split()
    return False


def probe(loopback: str) -> None:
    """Raise OSError unless the kernel supports ESP for the IP version of a loopback address."""
    with _install_loopback_sa(1, loopback):
        pass


def set_default_policy(peer: PeerName, port: int, *, ipv6: bool, requires_esp: bool) -> None:
    """Add or remove a policy that requires ESP from every sender to ``port``. Raises OSError.

    The kernel checks it before a tunnel's socket gets the packet (udp_queue_rcv_one_skb in
    net/ipv4/udp.c, and its IPv6 counterpart). It has a template instead of the action `block`,
    because `remove_policies` finds a killed node's policies by their reqid, also in release 0.5.
    """
    host, policy = "::" if ipv6 else "0.0.0.0", (_IN, port, 0)
    update = _build_policy_update(host, policy, _reqid(peer), _DEFAULT_PRIORITY)
    _send_batch([update if requires_esp else _build_policy_delete(host, policy)])


def remove_keys(peer: PeerName) -> None:
    """Remove a killed node's IPsec SAs; call before removing its tunnels. Raises OSError."""
    reqid = _reqid(peer)
    if requests := [_build_sa_delete(each.sa) for each in _list_sas(reqid)]:
        _send_batch(requests)
        _drain_decrypted_packets(reqid)


def _list_sas(reqid: int) -> Iterator[_InstalledSa]:
    for response in _dump(_GET_SA):
        end = _SA_END.unpack_from(response, _SPENT_OFFSET + _SPENT_BYTES + _STATS_BYTES)
        _sequence, found, family, *_rest = end
        if found == reqid:
            size = 4 if family == socket.AF_INET else _ADDRESS_BYTES
            destination, spi, _protocol = _ID.unpack_from(response, _SELECTOR.size)
            sa = str(ipaddress.ip_address(destination[:size])), int.from_bytes(spi, "big")
            _packets, added_at = _SPENT.unpack_from(response, _SPENT_OFFSET)
            yield _InstalledSa(added_at, bytes(response[_SOURCE_OFFSET:][:size]), sa)


def _has_packets(sa: _Sa) -> bool:
    """Return True if the kernel has processed a packet with ``sa``."""
    try:
        [response] = exchange(_GET_SA, Flags.ACK, _pack_sa_id(sa), NETLINK_XFRM)
    except OSError:
        return False
    return bool(_SPENT.unpack_from(response, _SPENT_OFFSET)[0])


def remove_policies(peer: PeerName) -> None:
    """Remove a killed node's IPsec policies; call after removing its tunnels. Raises OSError."""
    _send_batch([(_DELETE_POLICY, Flags.ACK, body) for body in _list_policy_ids(_reqid(peer))])


def _drain_decrypted_packets(reqid: int) -> None:
    """Wait until all packets that the kernel has decrypted have reached the tunnel port.

    If the port were closed first, the kernel would reply with ICMP errors that quote the plaintext.
    Decrypted packets wait in per-CPU queues that survive SA deletion (xfrm_trans_queue in
    net/xfrm/xfrm_input.c). The queues are opaque but FIFO, so send a probe through each.
    """
    affinity = os.sched_getaffinity(0)
    with contextlib.suppress(OSError), _open_esp_probe(reqid) as probe:
        try:
            for cpu in affinity:
                os.sched_setaffinity(0, {cpu})
                probe.send(b"")
                probe.recv(1)
        finally:
            os.sched_setaffinity(0, affinity)
        if len(affinity) == os.cpu_count():
            return
    time.sleep(_DRAIN_DELAY_S)


@contextlib.contextmanager
def _open_esp_probe(reqid: int) -> Iterator[socket.socket]:
    """Open a UDP socket that sends to itself through ESP. Raises OSError."""
    with _install_loopback_sa(reqid), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.settimeout(_PROBE_TIMEOUT_S)
        probe.bind((_LOOPBACK, 0))
        address = probe.getsockname()
        # Only per-socket policies apply on the loopback device (disable_xfrm in ip-sysctl.rst).
        policy = _pack_policy(_LOOPBACK, (_OUT, address[1], 0)) + _pack_template(_LOOPBACK, reqid)
        probe.setsockopt(socket.IPPROTO_IP, _IP_XFRM_POLICY, policy)
        probe.connect(address)
        yield probe


@contextlib.contextmanager
def _install_loopback_sa(reqid: int, address: str = _LOOPBACK, more: bytes = b"") -> Iterator[None]:
    """Install a temporary loopback SA with a random key and ``more`` attributes. Raises OSError."""
    key = EspKey(int.from_bytes(os.urandom(4), "big") | 0x100, os.urandom(36))
    command, flags, body = _build_sa_add(address, address, key, reqid)
    _send_batch([(command, flags, body + more)])
    try:
        yield
    finally:
        _send_batch([_build_sa_delete((address, key.spi))])


def _list_policy_ids(reqid: int, max_priority: int = _DEFAULT_PRIORITY) -> Iterator[bytes]:
    """Yield the body of a delete request for each XFRM policy that uses ``reqid``."""
    offset = _SELECTOR.size + _LIFETIME.size + _SPENT_BYTES
    for response in _dump(_GET_POLICY):
        priority, index, direction, *_rest = _POLICY_END.unpack_from(response, offset)
        template = dict(parse_attrs(response[offset + _POLICY_END.size :])).get(_XFRMA_TMPL, b"")
        ends = template[_ID.size : _ID.size + _TEMPLATE_END.size]
        if ends and _TEMPLATE_END.unpack(ends)[2] == reqid and priority <= max_priority:
            yield response[: _SELECTOR.size] + _POLICY_ID_END.pack(index, direction)


def _count_policies() -> int:
    """Return the total number of XFRM policies in the kernel. Raises OSError."""
    [response] = exchange(_GET_COUNTS, Flags.ACK, bytes(4), NETLINK_XFRM)
    return sum(_COUNTS.unpack_from(dict(parse_attrs(response[4:]))[_XFRMA_COUNTS]))


def _dump(command: int) -> Iterator[bytes]:
    try:
        yield from exchange(command, Flags.DUMP, b"", NETLINK_XFRM)
    except OSError as error:
        if error.errno != errno.EPROTONOSUPPORT:
            raise  # EPROTONOSUPPORT: the kernel has no IPsec, so there is nothing to list.


def _send_batch(requests: list[RequestMessage]) -> None:
    """Send XFRM requests; raise OSError for any failure except an already deleted object."""
    for index, error in request_batch(requests, NETLINK_XFRM).items() if requests else ():
        # For a new SA, ENOENT means that the kernel lacks a part of the cipher.
        if requests[index][0] == _NEW_SA or error not in (errno.ENOENT, errno.ESRCH):
            raise OSError(error, "the kernel rejected an IPsec SA or policy")


def _build_sa_add(
    source: str, destination: str, key: EspKey, reqid: int, *, is_inbound: bool = False
) -> RequestMessage:
    family = _get_family(destination)
    # Linux finds an inbound SA by its destination and SPI, and all of ours satisfy every policy.
    # Only the selector stops one peer from using its own key under another's source address.
    sender = _pack_address(source) if is_inbound else b""
    body = (
        _SELECTOR.pack(b"", sender, b"", b"", b"", b"", family, 0, 8 * len(sender), 0, 0, 0)
        + _ID.pack(_pack_address(destination), key.spi.to_bytes(4, "big"), socket.IPPROTO_ESP)
        + _pack_address(source).ljust(_ADDRESS_BYTES, b"\0")
        + _pack_lifetime(_HARD_PACKETS, _HARD_SECONDS)
        + bytes(_SPENT_BYTES + _STATS_BYTES)
        + _SA_END.pack(0, reqid, family, 0, 0, _STATE_ESN)
    )
    aead = _AEAD.pack(_CIPHER, 8 * len(key.secret), _ICV_BITS) + key.secret
    words = _REPLAY_WINDOW // 32
    esn = _ESN.pack(words, 0, 0, 0, 0, _REPLAY_WINDOW) + bytes(4 * words)
    body += pack_attr(_XFRMA_ALG_AEAD, aead) + pack_attr(_XFRMA_REPLAY_ESN, esn)
    return _NEW_SA, Flags.CREATE_EXCL, body


def _build_sa_delete(sa: _Sa) -> RequestMessage:
    return _DELETE_SA, Flags.ACK, _pack_sa_id(sa)


def _pack_sa_id(sa: _Sa) -> bytes:
    destination, spi = sa
    address, family = _pack_address(destination), _get_family(destination)
    return _SA_ID.pack(address, spi.to_bytes(4, "big"), family, socket.IPPROTO_ESP)


def _pack_policy(host: str, policy: _Policy, priority: int = 0) -> bytes:
    return (
        _pack_selector(host, policy)
        + _pack_lifetime(_FOREVER, 0)
        + bytes(_SPENT_BYTES)
        + _POLICY_END.pack(priority, 0, policy[0], 0, 0, 0)
    )


def _pack_template(host: str, reqid: int) -> bytes:
    """Encode a policy template that requires ESP with an SA of this ``reqid``."""
    ends = _TEMPLATE_END.pack(_get_family(host), b"", reqid, 0, 0, 0, *[2**32 - 1] * 3)
    return _ID.pack(b"", b"", socket.IPPROTO_ESP) + ends


def _build_policy_update(
    host: str, policy: _Policy, reqid: int, priority: int = 0
) -> RequestMessage:
    body, template = _pack_policy(host, policy, priority), _pack_template(host, reqid)
    return _PUT_POLICY, Flags.REPLACE, body + pack_attr(_XFRMA_TMPL, template)


def _build_policy_delete(host: str, policy: _Policy) -> RequestMessage:
    selector_id = _pack_selector(host, policy) + _POLICY_ID_END.pack(0, policy[0])
    return _DELETE_POLICY, Flags.ACK, selector_id


def _pack_selector(host: str, policy: _Policy) -> bytes:
    """Encode a selector for UDP to the policy's port: from ``host`` if inbound, else to it."""
    direction, port, source_zeros = policy
    address = _pack_address(host)
    bits = 8 * len(address) if any(address) else 0  # The unspecified address matches all.
    ends, lengths = ((b"", address), (0, bits)) if direction == _IN else ((address, b""), (bits, 0))
    ports = port.to_bytes(2, "big"), b"\xff\xff", b"", source_zeros.to_bytes(2, "big")
    return _SELECTOR.pack(*ends, *ports, _get_family(host), *lengths, socket.IPPROTO_UDP, 0, 0)


def _pack_lifetime(packets: int, seconds: int) -> bytes:
    return _LIFETIME.pack(_FOREVER, _FOREVER, _FOREVER, packets, 0, seconds, 0, 0)


def _reqid(peer: PeerName) -> int:
    """Derive the reqid that identifies a node's SAs and policies from its peer name."""
    return int.from_bytes(peer[:4], "big") or 1


def _find_source_address(host: str) -> str:
    """Return the source address that the kernel selects for ``host``. Raises OSError."""
    with socket.socket(_get_family(host), socket.SOCK_DGRAM) as s:
        set_fwmark(s)  # Tunnel packets carry the same mark (see fwmark.py).
        s.connect((host, 9))
        return str(s.getsockname()[0])


def _get_family(host: str) -> int:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def _pack_address(host: str) -> bytes:
    return ipaddress.ip_address(host).packed


def find_offload_risk() -> str:
    """Return why a new outbound SA for IPv6 may repeat nonces, or "" if it cannot.

    Add an inbound SA first, so that the kernel has loaded the module esp6.

    With ESP offload, the last segment of a super-frame and a following single packet get the same
    nonce: esp6_xmit in net/ipv6/esp6_offload.c increments the sequence number before it derives the
    IV. An SA uses the offload only if the kernel had it when the SA was added.
    """
    if (_ROOT / "sys/module/esp6_offload").exists():
        return "the module esp6_offload is loaded, and repeats nonces; unload it"
    # Only a loadable module has this file. Kconfig does not build in what depends on a module.
    if (_ROOT / "sys/module/esp6/initstate").exists():
        return ""
    release = os.uname().release
    for name in _BUILD_RECORDS:
        lines = _read_lines(_ROOT / name.format(release))
        if lines & _BUILT_IN_OFFLOAD:
            return "esp6_offload is built in, and repeats nonces; use IPv4, or another kernel"
        if lines & _BUILT_IN_ESP:
            return ""
    return f"esp6_offload, which repeats nonces, may be built in; provide /boot/config-{release}"


def _read_lines(path: Path) -> set[bytes]:
    import gzip

    with contextlib.suppress(OSError):
        data = path.read_bytes()
        return set((gzip.decompress(data) if path.suffix == ".gz" else data).splitlines())
    return set()
