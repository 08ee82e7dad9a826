"""Any lines from a host yield a JSON-serialisable view model, and no packet sample raises."""

import json
from collections.abc import Iterator

from meshnet.features.view import Listener
from meshnet.features.view.codec import RecordEncoder, encode_line
from meshnet.features.view.facts import AddressFact, ContainerFact
from meshnet.features.view.failure_log import OUTCOMES, Failure
from meshnet.features.view.flow_meter import FlowCounter, FlowMeter
from meshnet.features.view.model.deltas import DeltaEncoder, build_snapshot_at
from meshnet.features.view.model.entities import MeshState
from meshnet.features.view.model.timeline import build_timeline
from meshnet.features.view.packets.detector import FailureDetector
from meshnet.features.view.packets.filters import SNAP_BYTES
from meshnet.features.view.packets.rates import Plan
from meshnet.features.view.usage_log import Usage
from support.view_records import FakeCluster, get_peer_name, sample, tcp, udp

COVERS = (
    "meshnet.features.view.codec:parse_line",
    "meshnet.features.view.codec:RecordReplica._receive",
    "meshnet.features.view.flow_meter:FlowMeter.receive",
    "meshnet.features.view.packets.detector:FailureDetector.receive",
)
FLOW = "tcp 10.32.0.1 10.32.0.2 80"


def check(data: bytes) -> None:
    meter = FlowMeter()
    meter.counters.append(FlowCounter(0.0))
    meter.receive([(data[:SNAP_BYTES], len(data))], (Plan(), Plan()))
    detector = FailureDetector(meter.add_listener, lambda *_: True)
    for now in range(3):
        detector.receive([data[:SNAP_BYTES]], now)
        detector.collect_failures(now)

    cluster = FakeCluster("ash", "birch")
    cluster.add("birch", "web", "10.32.0.1")
    cluster.sync()
    for line in data.decode(errors="replace").split("\n"):
        cluster.state.receive(get_peer_name("birch"), line, cluster.time)
    state, encoder = MeshState(cluster.state, cluster.time), DeltaEncoder()
    encoder.update(state, with_rates=True, history=build_timeline(state))
    past = build_snapshot_at(cluster.state, cluster.time, cluster.time - 5)
    json.dumps([encoder.snapshot(), past], allow_nan=False)


def seeds() -> Iterator[bytes]:
    cluster = FakeCluster("ash", "birch")
    cluster.link("birch", "ash", path="relay", via=get_peer_name("ash"), loss=0.2)
    cluster.put("birch", "address/a", AddressFact("10.32.0.2"))
    for id_ in ("relayed", "peer-lost", "link-refused", "address-conflict", "packets-lost"):
        cluster.trouble("birch", id_, "text", get_peer_name("ash"))
    cluster.advance(2, birch={FLOW: (1e6, 1e3)})
    record = cluster.records["birch"]
    listeners = (Listener("tcp", "127.0.0.1", 80),)
    cluster.put("birch", "container/web", ContainerFact("web", 1, 0.5, 9, None, listeners))
    record.usage.add("web", Usage(1, 9, 1), cluster.now)
    for outcome in (*OUTCOMES, "later"):
        record.failures.add(Failure(outcome, "tcp", "10.32.0.2", "10.32.0.1", 80), 1, cluster.now)
    lines = list(RecordEncoder(record.facts, record).encode_initial(cluster.now))
    yield b"".join(lines)
    yield from lines
    yield encode_line(cluster.now, "step", [record.step, {FLOW: [1, 2]}])
    yield encode_line(cluster.now, "changes", {"host": None, "later": 1})
    yield encode_line(cluster.now, "series", {FLOW: [1, "fAB8AA=="]})
    yield from (encode_line(-1, "rates"), encode_line(1, "later"), b"7")
    yield tcp("10.0.0.1", 1, "10.0.0.2", 2, 9)[0]
    yield tcp("fd00::1", 1, "fd00::2", 2, flags=0x12)[0]
    yield udp("fe80::1", 1, "fe80::2", 2, 9)[0]
    yield sample("10.0.0.1", "10.0.0.2", 1, b"\x03")[0]
    yield udp("10.0.0.1", 1, "10.0.0.2", 2, 0)[0]
