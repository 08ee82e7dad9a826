"""A peer stays responsive while it synchronises 100,000 entries on joining."""

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.limits import report_measurement
from support.matrix import deep_only
from support.node_process import environment
from support.tree import ROOT

ENTRIES = 100_000
# The maximum time that a datagram may wait for the event loop.
MAX_ITERATION_S = 0.050
# The maximum duration of one callback: well below the limit above, and twice the time to resize a
# dict with this many entries.
MAX_CALLBACK_S = 0.025
# Control-plane work runs in slices of 2 ms. Some callbacks take longer, because a shared core
# halves the speed at times and one callback decrypts, parses and starts to process a message. An
# unsliced step would show up in about one callback in thirty.
MAX_SLOW_SHARE = 0.01
# Time for the received entries to be persisted.
SETTLE_S = 2.0


class Peer:
    """A client for a `support.joining` process."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        identity = self.call("who")
        self.name, self.address = identity["name"], identity["address"]

    def call(self, *words: object) -> Any:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(" ".join(map(str, words)) + "\n")
        self._process.stdin.flush()
        return json.loads(self._process.stdout.readline())


@contextlib.contextmanager
def peer(directory: Path) -> Iterator[Peer]:
    process = subprocess.Popen(
        [sys.executable, "-m", "support.joining", str(directory)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT / "tests",
        env=environment() | {"PYTHONPATH": f"{ROOT}:{ROOT / 'tests'}"},
    )
    try:
        yield Peer(process)
    finally:
        process.communicate()  # The process exits when its stdin closes.


@deep_only
@pytest.mark.timed
def test_joining_with_100_000_entries_does_not_stall_the_data_path(tmp_path: Path) -> None:
    with (
        peer(tmp_path / "giver") as source,
        peer(tmp_path / "taker") as joiner,
        peer(tmp_path / "asker") as pinger,
    ):
        source.call("write", ENTRIES)
        pinger.call("connect", joiner.address)
        pinger.call("ping", joiner.name)
        peers = {"giver": source, "taker": joiner, "asker": pinger}
        for one in peers.values():
            one.call("turns")
        joiner.call("connect", source.address)
        deadline = time.monotonic() + 90
        # The pinged peer first receives all entries, then forwards them to the pinging peer.
        while pinger.call("has") < ENTRIES:
            assert time.monotonic() < deadline, f"the joiner has {joiner.call('has')} entries"
            assert pinger.call("pings") > 0, "pings must succeed throughout the join"
            time.sleep(0.5)
        time.sleep(SETTLE_S)
        profiles = {role: one.call("turns") for role, one in peers.items()}
    for role, profile in profiles.items():
        print(f"{role}: longest callback {1000 * profile['longest_s']:.1f} ms,", end=" ")
        print(f"iteration {1000 * profile['longest_round_s']:.1f} ms,", end=" ")
        print(
            f"{profile['over_2_ms']} of {profile['count']} over 2 ms, {profile['over_4_ms']} over "
            "4 ms"
        )
        print(*profile["which"], sep="\n")
        report_measurement(f"{role}, longest callback", profile["longest_s"], MAX_CALLBACK_S)
        report_measurement(f"{role}, longest turn", profile["longest_round_s"], MAX_ITERATION_S)
    long, count = (
        sum(profile[key] for profile in profiles.values()) for key in ("over_4_ms", "count")
    )
    report_measurement("share of callbacks over 4 ms", long / count, MAX_SLOW_SHARE)
