"""Two workers of different nodes, connected by a lane."""

from meshnet.core.datapath.forwarding import expand_runs
from meshnet.core.switch.ethernet import DEFAULT_OVERLAY_MTU
from meshnet.core.workers.lanes import LaneKeys
from meshnet.core.workers.worker import Worker
from meshnet.ids import Endpoint
from meshnet.wire.ciphers import CipherId
from meshnet.wire.key_lifetime import KeyLifetime
from meshnet.wire.offload.rx_buffer import Burst, RxBuffer
from support.data_path_pair import receive_burst
from support.samples import ALICE, BOB, mac

OURS, THEIRS = mac(1), mac(2)
A_AT, B_AT = Endpoint("10.0.0.1", 6784), Endpoint("10.0.0.2", 6784)


class LanePair:
    """One of Alice's workers and one of Bob's, connected by a lane."""

    def __init__(self, *, key_lifetime: KeyLifetime | None = None) -> None:
        self.now = 10.0
        self.alice_worker = Worker(ALICE.name, DEFAULT_OVERLAY_MTU, self.now)
        self.bob_worker = Worker(BOB.name, DEFAULT_OVERLAY_MTU, self.now)
        self.partitioned = False
        self.delivered: dict[Worker, list[bytes]] = {self.alice_worker: [], self.bob_worker: []}
        a_key, b_key = bytes(16), b"\1" * 16
        cipher, key_lifetime = CipherId.AEGIS_128L, key_lifetime or KeyLifetime()
        self.alice_worker.add_lane(
            LaneKeys(BOB.name, 7, 8, cipher, a_key, b_key, B_AT, self.now, key_lifetime), self.now
        )
        self.bob_worker.add_lane(
            LaneKeys(ALICE.name, 8, 7, cipher, b_key, a_key, A_AT, self.now, key_lifetime), self.now
        )
        self.alice_worker.update_locations({OURS: None, THEIRS: BOB.name}, (), self.now)
        self.bob_worker.update_locations({OURS: ALICE.name, THEIRS: None}, (), self.now)

    def run_for(self, duration_s: float) -> None:
        until = self.now + duration_s
        while self.now < until:
            for worker in (self.alice_worker, self.bob_worker):
                worker.handle_timer(self.now)
            self.exchange_datagrams()
            self.now += 0.02

    def exchange_datagrams(self) -> None:
        """Deliver all datagrams in flight, or drop them if the lane is partitioned."""
        while sent := [
            (data, source, to)
            for worker, source, to in (
                (self.alice_worker, A_AT, self.bob_worker),
                (self.bob_worker, B_AT, self.alice_worker),
            )
            for data, _ in worker.datagrams_to_send()
        ]:
            for data, source, to in () if self.partitioned else sent:
                buffer = RxBuffer()
                buffer.view[: len(data)] = data
                self.receive(to, Burst(buffer, len(data), len(data), source))

    def receive(self, worker: Worker, burst: Burst) -> None:
        frames = receive_burst(worker.data_path, burst, self.now)
        worker.finish_burst(self.now)
        self.delivered[worker] += expand_runs(frames)

    def pop_delivered(self, worker: Worker) -> list[bytes]:
        frames = [*self.delivered.pop(worker, ()), *worker.data_path.frames_to_deliver()]
        self.delivered[worker] = []
        return frames
