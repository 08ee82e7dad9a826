"""A locked mesh whose last host ignores its eviction, and the traffic that judges the eviction."""

import contextlib
import os
import re
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from meshnet import generate_recovery_key
from meshnet.cli.lab.hosts import Underlay
from meshnet.cli.lab.partitions import build_hub_rules, port_name
from netns.attaching import AUTO
from netns.cached import Connection
from netns.fast_path import VXLAN_PORT, split_ip_frame, vxlan_packet
from netns.forged_frames import INTERFACE, build_udp
from netns.policies import attach_labelled
from netns.tools import Capture, mac_address, raw_socket, udp_socket, wait_until
from support.flow_cache import expect_hits, warm_up

TIMEOUT_S = 60
GRACE_S = 1.0
"""The design allows frames to pass for this long after `evict` has returned."""
_OBSERVATION_S = 1.5
_SEND_INTERVAL_S = 0.02
# Longer than any control message, so that a frame is recognisable after its encryption.
_PAYLOAD_BYTES = 900
_BROADCAST = "255.255.255.255", 9
_STUBBORN = "--feature", str(Path(__file__).with_name("stubborn_node.py"))


class LockedMesh:
    """An ``admin``, further honest ``members``, and a ``thief``, each with one container."""

    def __init__(self, site, count, *options):
        self.site, self.options, key = site, options, generate_recovery_key()
        self.admin = site.host(1, "--owner", key.owner, *AUTO, *options)
        self.admin.call_api("POST", "members/lock", recovery_key=key.secret)
        self.members = [self.admin, *map(self.join, range(2, count))]
        self.thief = self.join(count, *_STUBBORN)
        self.thief_number = count
        self.boxes = {
            host: attach_labelled(host, site.box(), name=f"box-{number}", role="any")
            for number, host in enumerate((*self.members, self.thief), 1)
        }

    def join(self, number, *options):
        """Start a host with a token of its own, which never expires or is used up."""
        path = self.site.directory / f"token-{number}"
        path.touch(0o600)
        path.write_text(self.admin.call_api("POST", "members/invite", uses=None)["token"])
        options += ("--token-file", str(path), *self.options, *AUTO)
        return self.site.host(number, *options, target=1)

    def partition(self, cuts):
        self.site.underlay.hub.nft(build_hub_rules(cuts, 0))

    def get_paths(self, host):
        return {row["nickname"]: row["path"] for row in host.report()["connections"]}

    def wait_for_paths(self, *paths):
        """Wait until each member and the thief report their path, which ``paths`` has in order."""

        def is_reported():
            theirs = self.get_paths(self.thief)
            return all(
                self.get_paths(host).get(f"host-{self.thief_number}") == path
                and theirs.get(f"host-{number}") == path
                for number, (host, path) in enumerate(zip(self.members, paths, strict=True), 1)
            )

        wait_until(is_reported, TIMEOUT_S, f"the paths {paths}")

    def freeze(self):
        self.thief.call_api("POST", "freeze")

    def hold(self):
        """Make the members hold their tunnels for a takeover, and stop the thief's process."""
        assert self.thief.call_api("POST", "hand-over")["tunnels"] == len(self.members)
        self.thief.process.send_signal(signal.SIGSTOP)

    def evict(self, offline):
        report = self.admin.call_api("POST", "members/evict", hosts=[f"host-{self.thief_number}"])
        assert [row["nickname"] for row in report["unconfirmed"]] == list(offline), report

    def list_kernel_state(self, host):
        """Return the lines of a host's SAs, policies, FDB and rules that name the thief."""
        addresses = {Underlay.ipv4(self.thief_number), Underlay.ipv6(self.thief_number)}
        script = "ip xfrm state; ip xfrm policy; bridge fdb; nft list ruleset"
        listing = host.namespace.run("sh", "-c", script).stdout
        # The plaintext guard only drops packets, and its pins belong to addresses, not to peers.
        lines = re.sub(r"(?ms)^table \w+ \w+-plaintext \{$.*?^\}$", "", listing).splitlines()
        return [line for line in lines if addresses & {w.split("/")[0] for w in line.split()}]

    def print_logs(self):
        for host in (*self.members, self.thief):
            print(host.log_text())


class Traffic(contextlib.ExitStack):
    """UDP, TCP and broadcasts in both directions between the thief's and each member's container.

    Call `start` once the flows are cached, and then `assert_cut_off`.
    """

    def __init__(self, mesh):
        super().__init__()
        self._mesh, self._payload = mesh, os.urandom(_PAYLOAD_BYTES)
        thief, self.flows = mesh.boxes[mesh.thief], {}
        self._macs = {box: mac_address(box, INTERFACE) for box in mesh.boxes.values()}
        self._directions = []
        for host in mesh.members:
            box = mesh.boxes[host]
            self.flows[host] = [
                self.enter_context(Connection(thief, box, protocol)) for protocol in ("udp", "tcp")
            ]
            self._directions += [(thief, box), (box, thief)]
        for sender, receiver in self._directions:  # A failure of ARP must not end the traffic.
            entry = f"{receiver.address} lladdr {self._macs[receiver].hex(':')} dev {INTERFACE}"
            sender.ip(f"neigh replace {entry} nud permanent")
        self._captures = {box: self.enter_context(Capture(box, INTERFACE)) for box in self._macs}
        self._seen_at = {}
        """When a frame last arrived, by sender, receiver and kind."""
        self._sample = b""
        self._lock = threading.Lock()

    def warm_up(self):
        """Put all unicast flows into the flow caches of both of their hosts."""
        for host, flows in self.flows.items():
            warm_up((host, self._mesh.thief), *(partial(each.exchange, 1) for each in flows))

    def start(self):
        """Start sending, and wait until each kind of frame has arrived in each direction."""
        flows = [each for pair in self.flows.values() for each in pair]
        ends = [end for flow in flows for end in (flow.near, flow.far)]
        for box in self._macs:
            ends.append(end := self.enter_context(udp_socket(box)))
            end.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            end.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, INTERFACE.encode())
            end.connect(_BROADCAST)
        for end in ends:
            end.setblocking(False)
        self._read_captures()
        self._seen_at.clear()
        is_stopped = threading.Event()
        self._sending = self.enter_context(ThreadPoolExecutor(1)).submit(
            self._send, ends, is_stopped
        )
        self.callback(is_stopped.set)
        self.wait_for_frames()

    def wait_for_frames(self, kinds=("udp", "tcp", "broadcast")):
        """Wait until further frames of these kinds have arrived in each direction."""
        keys, since = [(*each, k) for each in self._directions for k in kinds], time.monotonic()

        def have_arrived():
            assert not self._sending.done(), self._sending.result()
            return all(self._seen_at.get(key, 0) > since for key in keys)

        wait_until(have_arrived, TIMEOUT_S, f"{kinds} in both directions")

    def _send(self, ends, is_stopped):
        while not is_stopped.wait(_SEND_INTERVAL_S):
            for end in ends:
                with contextlib.suppress(OSError):  # The buffer is full, or ICMP reports an error.
                    end.send(self._payload)
                with contextlib.suppress(OSError):
                    end.recv(2**16)
            self._read_captures()

    def _read_captures(self):
        with self._lock:
            for receiver, capture in self._captures.items():
                frames, now = capture.frames(), time.monotonic()
                senders = {self._macs[one]: one for one, to in self._directions if to is receiver}
                for frame in frames:
                    # A node's ARP/ND proxy answers with a remote container's MAC address.
                    if frame[6:12] in senders and frame[12:14] == b"\x08\x00":
                        kind = "tcp" if frame[23] == socket.IPPROTO_TCP else "udp"
                        kind = "broadcast" if frame[0] & 1 else kind
                        self._seen_at[senders[frame[6:12]], receiver, kind] = now
                        if kind == "udp" and receiver is self._mesh.boxes[self._mesh.admin]:
                            self._sample = frame
                frames.clear()

    def assert_cut_off(self, protocol=None, *, offline=()):
        """Evict the thief, and assert that no frame arrives on either side after `GRACE_S`.

        The thief must keep sending frames in underlay packets of the IP ``protocol``, if any.
        Only the hosts with the nicknames ``offline`` may fail to confirm the eviction.
        """
        mesh, started_at = self._mesh, time.monotonic()
        mesh.evict(offline)
        returned_at = time.monotonic()
        time.sleep(GRACE_S)
        self._read_captures()
        before = dict(self._seen_at)
        last_s = max(before.values()) - returned_at
        print(f"evict took {returned_at - started_at:.3f} s; the last frame: {last_s:+.3f} s")
        thief = mesh.thief.namespace
        admin_mac, thief_mac = (mac_address(each, "eth0") for each in (mesh.admin.namespace, thief))
        ends = Underlay.ipv4(mesh.thief_number), Underlay.ipv4(1)
        packet = build_udp(*ends, vxlan_packet(self._sample), (4000, VXLAN_PORT))
        with (
            Capture(mesh.site.underlay.hub, port_name(mesh.thief_number)) as wire,
            raw_socket(thief, "eth0") as plaintext,
        ):
            # No IPsec policy requires the thief's packets to be encrypted any more.
            # The thief's own leak filter would drop this packet if a UDP socket sent it.
            plaintext.send(admin_mac + thief_mac + packet)
            time.sleep(_OBSERVATION_S)
            self._read_captures()
            assert self._seen_at == before
            assert not self._sending.done(), self._sending.result()
            packets = [each for each in wire.frames() if len(each) > _PAYLOAD_BYTES]
        # Only the link's handshake is that long on TCP.
        packets = [each for each in packets if split_ip_frame(each)[0] != socket.IPPROTO_TCP]
        sent = [each[:64].hex() for each in packets if each[6:12] != thief_mac]
        assert not sent, sent
        if protocol is not None:
            assert sum(split_ip_frame(each)[0] == protocol for each in packets) > 1
        assert [mesh.list_kernel_state(host) for host in mesh.members] == [[]] * len(mesh.members)


@contextlib.contextmanager
def run_traffic(mesh, *paths):
    """Yield running `Traffic` that hits the flow caches, and show the nodes' logs afterwards."""
    try:
        mesh.wait_for_paths(*paths)
        with Traffic(mesh) as traffic:
            traffic.warm_up()
            traffic.start()
            mesh.wait_for_paths(*paths)
            yield traffic
    finally:
        mesh.print_logs()


def check_esp_eviction(mesh, driver, inbound_sas=1):
    """Evict the second of two hosts, once the first has that many of its inbound SAs."""
    sources = f"src {Underlay.ipv4(2)} dst", f"src {Underlay.ipv6(2)} dst"

    def has_sas():
        lines = mesh.list_kernel_state(mesh.admin)
        # The inbound policy's selector has a prefix length, and so does not match.
        return sum(line.startswith(sources) for line in lines) >= inbound_sas

    assert mesh.admin.report()["fastpath"]["driver"] == driver
    with run_traffic(mesh, "fastpath") as traffic:
        wait_until(has_sas, TIMEOUT_S, "the inbound SAs", 1)
        mesh.freeze()
        with expect_hits(mesh.admin, mesh.thief):
            traffic.wait_for_frames()
        traffic.assert_cut_off(socket.IPPROTO_ESP)
