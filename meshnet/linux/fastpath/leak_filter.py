"""nftables rules that keep the plaintext of encrypted tunnels off the underlay.

Another program may flush the IPsec policies, as a restart of Libreswan does. The kernel would then
send and accept plain VXLAN until the node notices, which a killed node never does.

Linux decrypts an ESP packet before it looks for the UDP socket. If the tunnel device is down, or a
firewall rejects the port, the ICMP error quotes the start of the frame, and is not encrypted.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from ipaddress import ip_address

from meshnet._util.backoff import compute_backoff_s
from meshnet.ids import Endpoint, PeerName
from meshnet.linux.fastpath.stale_tunnels import list_leak_filter_tables, remove_leak_filter
from meshnet.linux.firewall.incremental.writer import GenerationDetector, ModelWriter
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.tables import Set, Table

# The bit offsets of the quoted protocol and destination port follow the 8-byte ICMP header. Tunnel
# packets have no IP options or extension headers. Errors about sent packets take the loopback
# interface, and path MTU discovery needs them.
_MATCHES = {
    "ip": "icmp type { destination-unreachable, time-exceeded, parameter-problem } "
    "@th,136,8 17 @th,240,16",
    "ip6": "icmpv6 type { destination-unreachable, time-exceeded, parameter-problem } "
    "@th,112,8 17 @th,400,16",
}
_ICMP_RULES = """
chain output {{
  type filter hook output priority filter;
  {match} {port} oifname != "lo" drop
}}
"""
# Source NAT repeats the IPsec policy lookup, so `postrouting` follows it. The VNI at bit 96 (RFC
# 7348 section 5) exempts other programs' packets. `input` ignores the VNI, as the IPsec policy
# does, because a first IP fragment may be too short to hold it.
_ESP_RULES = """
chain postrouting {{
  type filter hook postrouting priority srcnat + 100;
  meta l4proto udp rt ipsec missing @th,96,24 {vni} {ip} daddr . th dport @esp_tunnels drop
}}
chain input {{
  type filter hook input priority filter;
  udp dport {port} meta ipsec missing {ip} saddr @esp_hosts drop
  {clear_checksum}
}}
"""
# NAT invalidates the UDP checksum inside ESP, which the ICV makes redundant (RFC 3948 section
# 3.1.2). The driver ovs sends one.
_CLEAR_CHECKSUM = "udp dport {port} udp checksum != 0 meta ipsec exists udp checksum set 0"
# A failure may be transient, or permanent on a kernel that lacks a module.
_MIN_BACKOFF_S = 1.0
_MAX_BACKOFF_S = 60.0


class LeakFilter:
    """Drops encrypted tunnels' packets that lack IPsec, and ICMP errors about the tunnel port.

    Open vSwitch works without nftables, so a missing rule does not stop the fast path.
    """

    def __init__(
        self, peer: PeerName, *, vni: int, port: int, encrypted: Iterable[Endpoint] = ()
    ) -> None:
        """Replace a predecessor's rules, and keep protecting its ``encrypted`` tunnels."""
        self.error = ""
        """Why the filter is missing, or "". IPv6 counts only once an encrypted tunnel uses it."""
        self._peer = peer
        self._vni = vni
        self._port = port
        self._encrypted = set(encrypted)
        self._attempted = self._encrypted
        """The tunnels of the latest write, which may be running in the retry thread."""
        self._esp_families: set[str] = set()
        """The families that have had an encrypted tunnel. The others are spared two base chains."""
        self._clears_checksums = True
        self._needs_check = False
        self._retries = 0
        self._retry_at = 0.0
        self._retry_thread: threading.Thread | None = None
        """This thread has exclusive use of the writer while it is alive."""
        self._writer = ModelWriter(generations=GenerationDetector())
        self._write()

    def require_esp(self, tunnels: set[Endpoint]) -> None:
        """Replace the remote ends with which plain VXLAN is dropped.

        This blocks until the rules are in force. While the kernel rejects them, `maintain` retries.
        """
        self._encrypted = tunnels
        if not self.error and tunnels != self._attempted:
            self.wait_for_retry()
            self._write()

    def maintain(self, *, has_ruleset_changed: bool) -> None:
        """Restore a damaged filter, and retry a failed write with backoff. Raises OSError.

        Call this periodically, and after each change of the host's ruleset.
        """
        self._needs_check |= has_ruleset_changed
        if self._retry_thread is not None and self._retry_thread.is_alive():
            return
        needs_check, self._needs_check = self._needs_check, False
        is_damaged = needs_check and self._writer.check()
        is_outdated = not self.error and self._encrypted != self._attempted
        if is_damaged or is_outdated:
            self._write()
        elif self._retries and time.monotonic() >= self._retry_at:
            # A rejected write runs nft repeatedly, which would stall a slow host's event loop
            # until its peers declare it dead.
            self._retry_thread = threading.Thread(target=self._write, name="leak-filter")
            self._retry_thread.start()

    def _write(self) -> None:
        backoff_s = compute_backoff_s(self._retries, min_s=_MIN_BACKOFF_S, max_s=_MAX_BACKOFF_S)
        self._retry_at = time.monotonic() + backoff_s
        self._retries += 1
        self._attempted = self._encrypted
        self._esp_families.update(map(_get_family, self._attempted))
        if not self._write_tables() and self._clears_checksums and "ip" in self._esp_families:
            # Recent kernels forbid payload statements in a user namespace.
            self._clears_checksums = False
            self._clears_checksums = not self._write_tables()
        errors, needed = self._writer.errors, {"ip", *self._esp_families}
        self.error = next((text for id_, text in errors.items() if id_.family in needed), "")
        if not errors:
            self._retries = 0

    def _write_tables(self) -> bool:
        """Write the tables of both families; return True if the kernel has accepted IPv4's."""
        self._writer.write_tables(map(self._build_table, list_leak_filter_tables(self._peer)))
        return all(id_.family != "ip" for id_ in self._writer.errors)

    def _build_table(self, id_: TableId) -> Table:
        rules = _ICMP_RULES.format(match=_MATCHES[id_.family], port=self._port)
        if id_.family not in self._esp_families:
            return Table(id_, rules)
        clear = _CLEAR_CHECKSUM if self._clears_checksums and id_.family == "ip" else ""
        rules += _ESP_RULES.format(
            ip=id_.family,
            vni=self._vni,
            port=self._port,
            clear_checksum=clear.format(port=self._port),
        )
        own = (each for each in self._attempted if _get_family(each) == id_.family)
        ends = [(ip_address(each.host).packed, each.port) for each in own]
        hosts = {host: b"" for host, _ in ends}
        tunnels = {host + port.to_bytes(2, "big") + bytes(2): b"" for host, port in ends if port}
        key = ("ipv4_addr" if id_.family == "ip" else "ipv6_addr",)
        sets = Set("esp_hosts", key, hosts), Set("esp_tunnels", (*key, "inet_service"), tunnels)
        return Table(id_, rules, sets)

    def wait_for_retry(self) -> None:
        """Block until a retry that is in progress has finished."""
        if self._retry_thread is not None:
            self._retry_thread.join()

    def close(self) -> None:
        self.wait_for_retry()
        remove_leak_filter(self._peer)


def _get_family(tunnel: Endpoint) -> str:
    return "ip6" if tunnel.is_ipv6 else "ip"
