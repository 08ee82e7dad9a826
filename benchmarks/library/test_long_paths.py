"""A newcomer's sync and a large RPC response at an RTT of 80 ms, between two lab hosts.

The round trips of a sync are its additional time, compared with a path without delay. With loss and
on a slow line, both transfers and the pings beside them are compared with release 0.4.
"""

import json
import os
import statistics
import subprocess
import sys

import pytest

from library import far_peer
from meshnet.cli.lab.hosts import Underlay
from meshnet.cli.lab.impairments import Impairments
from support.former_release import FIFTH_RELEASE, environment_of, environment_of_release
from support.tree import ROOT
from targets import check_target

pytestmark = [
    pytest.mark.timeout(3600),
    pytest.mark.skipif(os.geteuid() != 0, reason="the lab's network namespaces need root"),
]

RTT_S = 0.08
FAR = Impairments(delay_s=RTT_S / 2)
IMPAIRED = {"loss": FAR.replaced(loss_percent=1), "slow line": FAR.replaced(rate_bits_per_s=10e6)}
# Two runs of one release differ by this much.
NOISE = 1.05

each_rounds = pytest.mark.parametrize("rounds", [1, pytest.param(5, marks=pytest.mark.long)])


def transfer(kind, size, impairments, environment=None):
    """Sync ``size`` keys, or ask for that many bytes, and return the client's measurements."""
    path = (environment or environment_of(ROOT))["PYTHONPATH"]
    program = "env", f"PYTHONPATH={path}", sys.executable, far_peer.__file__
    keys, arguments = (size, ()) if kind == "sync" else (0, (str(size),))
    with Underlay(2, impairments=impairments) as underlay:
        server_host, client_host = underlay.hosts
        with server_host.start(*program, "serve", str(keys), stdout=subprocess.PIPE) as server:
            try:
                assert server.stdout.readline() == b"ready\n"
                done = client_host.run(*program, kind, Underlay.ipv4(1), *arguments, timeout_s=600)
            finally:
                server.kill()
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@each_rounds
def test_round_trips(rounds):
    def measure_s(kind, size, impairments):
        return statistics.median(
            transfer(kind, size, impairments)["seconds"] for _ in range(rounds)
        )

    delay_s = measure_s("sync", 100_000, FAR) - measure_s("sync", 100_000, Impairments())
    check_target("round trips for a sync of 100,000 keys", delay_s / RTT_S, 50)
    check_target("round trips for 8 MiB of RPC", measure_s("ask", 8 * 2**20, FAR) / RTT_S, 35)


@pytest.mark.long
@pytest.mark.parametrize("path", IMPAIRED)
@pytest.mark.parametrize(("kind", "size"), [("sync", 100_000), ("ask", 8 * 2**20)])
def test_impaired_path_beside_release_0_4(kind, size, path):
    environments = environment_of(ROOT), environment_of_release(FIFTH_RELEASE)
    runs = [[transfer(kind, size, IMPAIRED[path], each) for each in environments] for _ in range(5)]
    for key in ("seconds", "median ping", "p90 ping"):
        now, before = (statistics.median(run[index][key] for run in runs) for index in (0, 1))
        label = f"{kind}, {path}, {key}: {now:.3f} s, relative to 0.4"
        check_target(label, now / before, NOISE)
