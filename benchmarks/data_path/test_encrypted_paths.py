"""Compares ESP with the encrypted user-space path by instruction count. It needs root and QEMU.

Two hosts share the only CPU of a guest whose clock advances by 1 ns per instruction. The result is
a proxy for the CPU cost of both ends: it ignores caches, parallelism, and the cost of an
instruction or a context switch. The variable KERNELS names the guests' Debian releases, and NEBULA
another build of that program than Debian's.
"""

import compileall
import json
import os
import re
import statistics
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from meshnet.cli.lab.mesh import LabMesh
from netns.fixtures.fast_path import VXLAN_PORT, get_paths
from netns.fixtures.takeover import TIMEOUT_S, wait_renegotiated
from netns.fixtures.tools import assert_succeeds, get_report, wait_until
from support.guests import SHARE_VARIABLE
from support.tree import PACKAGE, ROOT
from targets import check_target
from tunnels.kernel import Veth
from tunnels.meshnet_node import MeshnetNode
from tunnels.nebula import Nebula
from tunnels.programs import add_engines_to_environment
from tunnels.site import Condition, Site
from tunnels.workloads import measure_http
from vm.esp_tunnels import enable_gro
from vm.machine import Machine, run_in_guest

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

ROUNDS = 3
# With this rule, docs/reference/performance.md moves a host's peers to user space.
BLOCK = f"""table inet compare {{
  chain input {{ type filter hook input priority 0; udp dport {VXLAN_PORT} drop; }}; }}
"""


@pytest.mark.parametrize("kernel", os.environ.get("KERNELS", "bookworm").split())
@pytest.mark.parametrize("cpu_model", ["Haswell", "Nehalem"], ids=["aes", "no-aes"])
def test_esp_against_user_space(kernel: str, cpu_model: str) -> None:
    rows = run_measurement(Machine(kernel, cpu_model=cpu_model), "streams")
    base = statistics.median(rows["user space"]["mbit_s"])
    ratios = {name: statistics.median(row["mbit_s"]) / base for name, row in rows.items()}
    for name, row in rows.items():
        print(
            f"\n{kernel}, {cpu_model}, {name} ({row['cipher']}): {ratios[name]:.2f} of user space; "
            f"{row['mbit_s']} Mb per virtual second; minimum RTT {row['rtt_ms']} virtual ms"
        )
    gain = ratios["ESP with offload"] / ratios["ESP"]
    check_target("ESP with offload, against without", gain, 1, is_minimum=True)


@pytest.mark.parametrize("kernel", os.environ.get("KERNELS", "bookworm").split())
def test_small_requests(kernel: str) -> None:
    add_engines_to_environment()
    machine = Machine(kernel, cpu_model="Haswell")
    rates = run_measurement(machine, "requests", os.environ.get("NEBULA", "nebula"))
    medians = {name: statistics.median(each) for name, each in rates.items()}
    for name, median in medians.items():
        print(f"\n{kernel}, {name}: {1e9 / median:.0f} instructions per request; {rates[name]}")
    gain = medians["ESP, 32 connections"] / medians["user space, 32 connections"]
    check_target("ESP against user space, small requests", gain, 1.3, is_minimum=True)


def run_measurement(machine: Machine, *arguments: str) -> Any:
    """Run this module in a guest, and return the result of the measurement that it names."""
    if reason := machine.find_skip_reason():
        pytest.skip(reason)
    compileall.compile_dir(PACKAGE, quiet=1)
    search_path = f"{ROOT}:{ROOT}/tests:{ROOT}/benchmarks"
    command = ["env", f"PYTHONPATH={search_path}", sys.executable, __file__, *arguments]
    with run_in_guest(command, machine, preloaded=PACKAGE.rglob("*.py*")) as guest:
        guest.process.wait()
        assert guest.read_status() == 0, guest.read_last_lines()
        return json.loads((guest.share / "results").read_bytes())


def measure_requests(nebula: str) -> dict[str, list[int]]:
    """Return the HTTP requests per virtual second of each tunnel, as `compare.py` measures them."""
    tunnels = (
        Veth(),
        MeshnetNode("user space"),
        MeshnetNode("ESP", fastpath="odp"),
        MeshnetNode("ESP with the driver vxlan", fastpath="vxlan"),
        Nebula("Nebula", nebula),
    )
    rates = {}
    for tunnel in tunnels:
        with Site(Condition()) as site:
            tunnel.start(site)
            site.wait_for_connectivity()
            for label, connections in ("32 connections", 32), ("one connection", 1):
                take_turn = partial(measure_http, site, 1, 1000, connections, keep_alive=True)
                take_turn()  # This warms up the caches, and lets a node adapt its sampling rate.
                turns = [take_turn()["requests_per_s"] for _ in range(ROUNDS)]
                rates[f"{tunnel.name}, {label}"] = list(map(round, turns))
            tunnel.get_cipher(site)  # This fails if the path has changed.
    assert "rfc4106-gcm-aesni" in Path("/proc/crypto").read_text(encoding="ascii")
    return rates


def measure_path(mesh: LabMesh, path: str) -> dict[str, object]:
    """Measure one TCP stream and the minimum RTT, once both hosts use ``path``."""
    one, two = mesh.hosts

    def run(*command: str) -> str:
        assert_succeeds(done := one.namespace.run(*command))
        assert get_paths(one) == get_paths(two) == {path}
        return done.stdout

    wait_until(lambda: get_paths(one) == get_paths(two) == {path}, TIMEOUT_S, path, 1)
    with two.namespace.start("iperf3", "-s", stdout=subprocess.DEVNULL) as server:
        try:
            wait_until(lambda: ":5201" in two.namespace.run("ss", "-ltn").stdout, 30, "iperf3")
            command = "iperf3", "-c", two.overlay_ipv4, "-n", "16M", "-J"
            # The first transfer warms up the nodes' caches.
            _, *results = (json.loads(run(*command)) for _ in range(ROUNDS + 1))
        finally:
            server.kill()
    return {
        "mbit_s": [round(r["end"]["sum_received"]["bits_per_second"] / 1e6) for r in results],
        "rtt_ms": re.findall(r"= ([\d.]+)/", run("ping", "-qfc", "300", two.overlay_ipv4))[0],
        "cipher": get_report(one)["connections"][0]["cipher"],
    }


def measure_streams() -> dict[str, dict[str, object]]:
    """Measure user space, and ESP with and without its offload module."""
    (config := Path("/etc/modprobe.d/esp-offload.conf")).parent.mkdir(exist_ok=True)
    rows = {}
    for has_offload in (False, True):
        config.write_text("" if has_offload else "blacklist esp4_offload\n", encoding="ascii")
        with LabMesh(2, fastpath="odp", sealed=True, options=("--listen", "0.0.0.0:6783")) as mesh:
            enable_gro(mesh.underlay)
            wait_renegotiated(mesh)
            assert Path("/sys/module/esp4_offload").exists() == has_offload
            rows["ESP with offload" if has_offload else "ESP"] = measure_path(mesh, "fastpath")
            if has_offload:
                host = mesh.hosts[0]
                host.namespace.nft(BLOCK)
                rows["user space"] = measure_path(mesh, "direct")
                host.namespace.nft("delete table inet compare\n")
                mesh.wait_fast_paths(2 * TIMEOUT_S)
    return rows


def measure_in_guest(name: str, *arguments: str) -> None:
    """Run one measurement, and write its results to the shared directory."""
    # The guest has no udev, which loads this module if the CPU supports it.
    subprocess.run(["modprobe", "-q", "aesni_intel"], check=False)
    results = measure_streams() if name == "streams" else measure_requests(*arguments)
    Path(os.environ[SHARE_VARIABLE], "results").write_text(json.dumps(results), encoding="ascii")


if __name__ == "__main__":
    measure_in_guest(*sys.argv[1:])
