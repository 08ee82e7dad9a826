"""Compares the bulk write of an OrMap, and a newcomer's sync, with release 0.3 and with pycrdt."""

import json
import statistics
import subprocess
import sys
import time

import channel_peer
import pycrdt
import pytest

from support.former_release import FOURTH_RELEASE, environment_of, environment_of_release
from support.tree import ROOT
from targets import check_target

KEYS = 100_000


def measure_meshnet(environment, directory):
    def build_command(role, argument):
        return [sys.executable, channel_peer.__file__, role, str(KEYS), argument]

    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(build_command("write", directory), env=environment, **pipes) as writer:
        written = json.loads(writer.stdout.readline())
        output = subprocess.check_output(build_command("read", written["address"]), env=environment)
    return {"bulk write": written, "newcomer's sync": json.loads(output)}


def measure_pycrdt():
    """Return the durations in one process, without signatures, a disk or a network."""
    started_at = time.perf_counter()
    document = pycrdt.Doc()
    items = document.get("bulk", type=pycrdt.Map)
    with document.transaction():
        for number in range(KEYS):
            items[f"key-{number}"] = channel_peer.VALUE
    written_at = time.perf_counter()
    pycrdt.Doc().apply_update(document.get_update())
    synced_at = time.perf_counter()
    return {"bulk write": written_at - started_at, "newcomer's sync": synced_at - written_at}


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("rounds", [1, pytest.param(5, marks=pytest.mark.long)])
def test_large_map(rounds, tmp_path_factory):
    environments = environment_of(ROOT), environment_of_release(FOURTH_RELEASE)
    runs = [
        [measure_meshnet(each, tmp_path_factory.mktemp("state")) for each in environments]
        for _ in range(rounds)
    ]
    baseline = measure_pycrdt()
    for step, speedup in ("bulk write", 8), ("newcomer's sync", 3):
        pairs = [(now[step], before[step]) for now, before in runs]
        seconds = statistics.median(now["seconds"] for now, _ in pairs)
        print(f"\n{step} of {KEYS} keys: {seconds:.2f} s; pycrdt: {baseline[step]:.2f} s")
        ratio = statistics.median(before["seconds"] / now["seconds"] for now, before in pairs)
        check_target(f"{step}, speed relative to 0.3", ratio, speedup, is_minimum=True)
        ratio = statistics.median(now["mib"] / before["mib"] for now, before in pairs)
        check_target(f"{step}, peak memory relative to 0.3", ratio, 1)
