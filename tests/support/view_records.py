"""Fake host records that are fed to a `ClusterState`, and builders for packet samples."""

import hashlib
import struct
from ipaddress import ip_address

from meshnet.features.view.codec import RecordEncoder
from meshnet.features.view.facts import (
    HOST,
    NETWORK,
    EndpointFact,
    HostFact,
    LinkFact,
    NetworkFact,
    PeerFact,
    TroubleFact,
)
from meshnet.features.view.model.cluster_state import INVENTORY, ClusterState
from meshnet.features.view.model.deltas import DeltaEncoder, build_snapshot_at
from meshnet.features.view.model.entities import MeshState
from meshnet.features.view.record import Record
from meshnet.features.view.series import STEP_S, compute_step
from support.view_client import PageState

WALL_CLOCK_OFFSET_S = 1_800_000_000
"""Offset of the wall clock from the hosts' clocks."""


def get_peer_name(name):
    return hashlib.md5(name.encode()).hexdigest()


class FakeCluster:
    """A fake mesh viewed from the first of ``names``. Earlier hosts have sampled for longer."""

    def __init__(self, *names):
        self.now = 10_000.0
        self.state = ClusterState()
        self.records = {INVENTORY: Record()}
        self._encoders = {}
        self.put(INVENTORY, NETWORK, NetworkFact("shop", get_peer_name(names[0]), 0.0))
        for number, name in enumerate(names):
            self.start(name, since=float(number))
            self.set_up(name, is_up=True)
        self.now += 1000.0

    @property
    def time(self):
        return self.now + WALL_CLOCK_OFFSET_S

    def put(self, name, key, fact):
        self.records[name].facts.put(key, fact, self.now)

    def start(self, name, since=None, **more):
        """Start or restart a host's node with an empty record."""
        since = self.now if since is None else since
        self.records[name] = Record()
        self._encoders.pop(name, None)
        self.put(
            name,
            HOST,
            HostFact(since, "1", {}, measures_since=since, records_failures=True).replaced(**more),
        )

    def set_up(self, name, *, is_up):
        self.put(INVENTORY, f"peer/{name}", PeerFact(get_peer_name(name), name, is_up, self.now))

    def lose(self, name):
        self.sync()
        self.set_up(name, is_up=False)
        del self.records[name]
        self.state.end_stream(get_peer_name(name), "", self.time)

    def add(self, host, name, address, **more):
        endpoint = EndpointFact(
            get_peer_name(host), name, "container", int(self.time), {}, (name,), (address,)
        )
        self.put(INVENTORY, f"thing/{host}/{name}", endpoint.replaced(**more))

    def link(self, one, other, **more):
        link = LinkFact(get_peer_name(other), self.now, "established", "direct")
        self.put(one, f"link/{other}", link.replaced(**more))

    def trouble(self, host, id_, text, about="", **more):
        self.put(host, f"trouble/{id_}/{about}", TroubleFact(id_, self.now, text, about, **more))

    def advance(self, count, **rates):
        """Advance by ``count`` steps. ``rates`` maps each host name to the flows it measures."""
        for _ in range(count):
            self.now += STEP_S
            for name, record in self.records.items():
                record.add_step(compute_step(self.now), rates.get(name, {}))
            self.sync()

    def sync(self):
        for name, record in self.records.items():
            encoder = self._encoders.get(name)
            if encoder is None:
                encoder = self._encoders[name] = RecordEncoder(record.facts, record)
                lines = encoder.encode_initial(self.now)
            else:
                lines = [
                    *encoder.encode_updates(self.now),
                    encoder.rates(self.now, record.get_rates(record.step)),
                ]
            for line in lines:
                self.state.receive(name and get_peer_name(name), line.decode(), self.time)

    def build_state(self):
        self.sync()
        return MeshState(self.state, self.time)

    def build_page_state(self, ago_s=None, window_s=30):
        if ago_s is not None:
            self.sync()
            return PageState(build_snapshot_at(self.state, self.time, self.time - ago_s, window_s))
        encoder = DeltaEncoder(window_s)
        encoder.update(self.build_state(), with_rates=True)
        return PageState(encoder.snapshot())


def sample(source, destination, protocol, header, data_bytes=0, *, macs=b"\2" * 12, fragment=0):
    """Build the (header, length) sample of a frame with this transport header and payload size."""
    source, destination = ip_address(source), ip_address(destination)
    if source.version == 4:
        network = b"\x08\x00" + struct.pack(">B5xHxB2x", 0x45, fragment, protocol)
    else:
        network = b"\x86\xdd" + struct.pack(">6xBx", protocol)
    head = macs + network + source.packed + destination.packed + header
    return (head + bytes(data_bytes))[:96], len(head) + data_bytes


def tcp(source, source_port, destination, port, data_bytes=0, flags=0x10, **more):
    header = struct.pack(">HH8xBB6x12x", source_port, port, 8 << 4, flags)
    return sample(source, destination, 6, header, data_bytes, **more)


def udp(source, source_port, destination, port, data_bytes, **more):
    return sample(
        source, destination, 17, struct.pack(">HH4x", source_port, port), data_bytes, **more
    )
