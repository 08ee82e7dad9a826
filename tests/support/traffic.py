"""Unicast traffic between two simulated hosts, and the paths that it takes."""

import itertools

from support.samples import ethernet, mac

INTERVAL_S = 0.05
MAX_IN_FLIGHT = 4


def get_path(host, other) -> str:
    """Return the path that ``host`` reports for ``other``, or "" if there is none."""
    rows = host.engine.reports.connections()
    return next((row["path"] for row in rows if row["peer"] == str(other.name)), "")


def explain(host, other):
    return host.engine.reports.explain(other.name, host.cluster.now)


def list_causes(host, other) -> list[str]:
    return [row["cause"] for row in explain(host, other)["causes"]]


class Conversation:
    """Numbered requests from a client, each of which the server answers, as with ping."""

    def __init__(self, client, server) -> None:
        self.client, self.server, self.cluster = client, server, client.cluster
        self._macs = [mac(self.cluster.hosts.index(host) + 1) for host in (client, server)]
        self._numbers = itertools.count()
        self.unanswered: set[bytes] = set()
        self.replies = 0

    @property
    def paths(self) -> set[str]:
        return {get_path(self.client, self.server), get_path(self.server, self.client)}

    def build_request(self, payload: bytes) -> bytes:
        return ethernet(*self._macs[::-1], payload)

    def step(self, *, sends: bool = True) -> None:
        if sends:
            self.unanswered.add(payload := b"%0100d" % next(self._numbers))
            self.client.send(self.build_request(payload))
        self.cluster.run_for(INTERVAL_S)
        for payload in self._receive(self.server):
            self.server.send(ethernet(*self._macs, payload))
        for payload in self._receive(self.client):
            self.unanswered.discard(payload)
            self.replies += 1

    def _receive(self, host) -> list[bytes]:
        frames, host.frames[:] = list(host.frames), []
        return [frame[-100:] for frame in frames if frame[-100:] in self.unanswered]

    def run_for(self, duration_s: float) -> None:
        for _ in range(round(duration_s / INTERVAL_S)):
            self.step()

    def wait_for_path(self, path: str, *, within_s: float) -> float:
        """Return the seconds until both ends report ``path``, and a new request is answered."""
        start, earlier = self.cluster.now, self.replies + MAX_IN_FLIGHT
        while self.paths != {path} or self.replies <= earlier:
            assert self.cluster.now - start < within_s, str(self.cluster)
            if self.paths != {path}:
                earlier = max(earlier, self.replies)
            self.step()
        return self.cluster.now - start

    def count_lost(self) -> int:
        """Wait for late replies, and return how many requests were lost since the last call."""
        for _ in range(20):
            self.step(sends=False)
        lost, self.unanswered = self.unanswered, set()
        return len(lost)
