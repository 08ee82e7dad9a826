"""A locked mesh whose third host poses as a container of the second, and the frames that it sends.

    host 1 `data`: db, bystander        host 2 `app`: api        host 3 `liar`

The policy admits only the containers of `app` to `db`, and leaves `bystander` open.
"""

import contextlib
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from meshnet import generate_recovery_key
from netns.attaching import AUTO
from netns.containers import BRIDGE
from netns.forged_frames import (
    INTERFACE,
    MARKER_BYTES,
    PORT,
    Identity,
    build_packet,
    build_udp,
    pack_address,
    read_identity,
)
from netns.policies import (
    DATA_PATHS,
    attach_labelled,
    post_policy,
    wait_for_data_path,
    wait_in_force,
)
from netns.probes import TIMEOUT_S
from netns.tools import Capture, mac_address, raw_socket, wait_until
from support.samples import BROADCAST

POLICY = f"""
[db]
select = "name=db"
accept = [{{ from = "host=host-2", ports = [{PORT}, "{PORT}/udp", 8080] }}]
"""
AUDITED_POLICY = POLICY + "audit = true\n"
LYING = "--feature", str(Path(__file__).with_name("lying_node.py"))
_ICMPV6 = 58
# Several rounds, because a peer quarantines a frame until its source address is announced.
_ROUNDS = 5


class LockedHosts:
    """An admin, which can admit further hosts that have the same ``options``."""

    def __init__(self, site, *options):
        self.site, self._options, key = site, options, generate_recovery_key()
        self.admin = site.host(1, "--owner", key.owner, *options)
        self.admin.call_api("POST", "members/lock", recovery_key=key.secret)
        self.hosts = [self.admin]

    def invite(self):
        return self.admin.call_api("POST", "members/invite")["token"]

    def join(self, number, *options, **keywords):
        (path := self.site.directory / f"token-{number}").touch(0o600)
        path.write_text(self.invite())
        options = "--token-file", str(path), *(options or self._options)
        self.hosts.append(self.site.host(number, *options, target=1, **keywords))
        return self.hosts[-1]

    def apply(self, policy):
        post_policy(self.admin, policy)
        wait_in_force(self.hosts)


class Impersonation(LockedHosts):
    """The mesh of the module's docstring. Only `data` has the further ``options``."""

    def __init__(self, site, data_path, *options):
        common = *AUTO, *DATA_PATHS[data_path]
        super().__init__(site, *common, *options)
        self.data_path, self.data = data_path, self.admin
        self.app, self.liar = self.join(2, *common), self.join(3, *common, *LYING)
        self.db = attach_labelled(self.data, site.box(), name="db")
        self.bystander = attach_labelled(self.data, site.box(), name="bystander")
        self.api = attach_labelled(self.app, site.box(), name="api")
        self.accomplice = attach_labelled(self.liar, site.box(), name="accomplice")
        self.victim, self.target = read_identity(self.api), read_identity(self.bystander)
        self.sender = read_identity(self.accomplice)
        self.wait_for_path()
        self.apply(POLICY)

    def wait_for_path(self):
        wait_for_data_path(self.hosts, self.data_path)

    def list_arrivals(self, build_frames, receiver=None, interface=INTERFACE):
        """Send the named frames from the liar's bridge, and return the names of those that arrive.

        ``build_frames`` takes a marker.
        """
        markers = {name: os.urandom(MARKER_BYTES) for name in build_frames(bytes(MARKER_BYTES))}
        receiver = receiver or self.bystander
        to = mac_address(receiver, interface) + self.sender.mac
        with (
            Capture(receiver, interface) as capture,
            raw_socket(self.liar.namespace, BRIDGE) as sender,
        ):

            def send_round():
                for name, marker in markers.items():
                    sender.send(build_frames(marker)[name])
                for header in (to, BROADCAST + self.sender.mac):
                    end = os.urandom(MARKER_BYTES)
                    frame = header + build_udp(self.sender.ipv4, "255.255.255.255", end)
                    wait_until(
                        lambda end=end, frame=frame: capture.has(end) or not sender.send(frame),
                        TIMEOUT_S,
                        "the liar's honest frame",
                    )

            for _ in range(_ROUNDS):
                send_round()
                time.sleep(0.05)
            return {name for name, marker in markers.items() if capture.has(marker)}

    @contextlib.contextmanager
    def keep_sending(self, frames):
        """Send ``frames`` from the liar's bridge again and again."""
        is_stopped = threading.Event()

        def send(sender):
            while not is_stopped.wait(0.02):
                for frame in frames:
                    sender.send(frame)

        with raw_socket(self.liar.namespace, BRIDGE) as sender, ThreadPoolExecutor(1) as pool:
            sending = pool.submit(send, sender)
            try:
                yield
            finally:
                is_stopped.set()
            sending.result()

    @contextlib.contextmanager
    def publish(self, id_, mac, *addresses):
        """Make the liar publish a container's record."""
        self.liar.call_api("POST", "publish", id=id_, mac=mac.hex(), addresses=addresses)
        try:
            yield
        finally:
            self.liar.call_api("POST", "withdraw", id=id_)


def build_impersonating_frames(
    sender: Identity, target: Identity, victim: Identity, marker: bytes
) -> dict[str, bytes]:
    """Return the frames in which the sender uses the victim's IP addresses with its own MAC."""
    unicast = target.mac + sender.mac
    ipv4, ipv6 = (
        build_udp(victim.ipv4, target.ipv4, marker),
        build_udp(victim.ipv6, target.ipv6, marker),
    )
    padding = b"\xfd\4" + bytes(6) + marker  # An experimental ND option (RFC 4727).
    advert = b"\x88\0\0\0\x20\0\0\0" + pack_address(victim.ipv6)
    solicitation = b"\x87" + bytes(7) + pack_address(target.ipv6)
    own, true = b"\2\1" + sender.mac, b"\2\1" + victim.mac

    def build_arp(operation: int, to: bytes) -> bytes:
        ends = sender.mac + pack_address(victim.ipv4) + target.mac + pack_address(victim.ipv4)
        return to + sender.mac + bytes.fromhex(f"08060001080006040{operation:03}") + ends + marker

    def build_nd(source: str, body: bytes, *, has_options: bool = False) -> bytes:
        return unicast + build_packet(source, target.ipv6, _ICMPV6, body, has_options)

    return {
        "IPv4": unicast + ipv4,
        "IPv6": unicast + ipv6,
        "IPv4 in a broadcast": BROADCAST + sender.mac + ipv4,
        "IPv4 from an unlisted MAC address": target.mac + bytes.fromhex("020000000077") + ipv4,
        "IPv4 in VLAN 0": unicast + bytes.fromhex("81000000") + ipv4,
        "IPv6 in VLAN 0": unicast + bytes.fromhex("88a80000") + ipv6,
        "IPv4 behind two tags": unicast + bytes.fromhex("88a8000081000000") + ipv4,
        "ARP reply": build_arp(2, target.mac),
        "gratuitous ARP": build_arp(1, BROADCAST),
        "NA": build_nd(sender.link_local, advert + own + padding),
        "NA with the true option last": build_nd(sender.link_local, advert + own + true + padding),
        "NA with the option hidden": build_nd(sender.link_local, advert + padding + own),
        "NA behind an options header": build_nd(
            sender.link_local, advert + own + padding, has_options=True
        ),
        "NS": build_nd(victim.ipv6, solicitation + b"\1\1" + sender.mac + padding),
    }
