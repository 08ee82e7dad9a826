"""Programs that compose `meshnet.tap`, a mesh and a fast path, without a node."""

import contextlib
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import ModuleType

import pytest

from meshnet import ovs, tap, vxlan
from meshnet.cli.lab.hosts import Namespace, Underlay
from netns.fixtures.fast_path import start_private_switch
from netns.fixtures.tools import PASSWORD, devices, pings, wait_until
from support.examples import EXAMPLES, get_docstring_program
from support.ovs_probe import has_datapath
from support.pages import page, python_blocks, section

PROLOGUE = """
import asyncio, os, pytest
from meshnet import Mesh, MeshConfig, PeerName, ovs, vxlan
from meshnet.errors import ConfigError, FastPathError, LocalProtocolError
from meshnet.tap import Tap, open_bridge
config, peer = MeshConfig(listen="127.0.0.1:6783"), PeerName(os.urandom(16))
tap = Tap("mesh0", peer, config.mtu)
"""


@pytest.fixture
def host() -> Iterator[Namespace]:
    with Underlay(1) as underlay:
        yield underlay.hosts[0]


def run_python(host: Namespace, rundir: Path, *arguments: str, warnings: int = 0) -> str:
    """Run Python in ``host``, with ``rundir`` in place of this machine's Open vSwitch."""
    done = host.run("env", f"OVS_RUNDIR={rundir}", sys.executable, *arguments)
    assert (done.returncode, len(done.stderr.splitlines())) == (0, warnings), done.stderr
    return done.stdout


def run_async(host: Namespace, rundir: Path, body: str) -> str:
    """Run ``body`` as a coroutine that has the names of `PROLOGUE`, and return its output."""
    body = textwrap.indent(textwrap.dedent(body), "    ")
    program = f"{PROLOGUE}\nasync def main():\n{body}\nasyncio.run(main())"
    return run_python(host, rundir, "-c", program)


def assert_is_clean(host: Namespace) -> None:
    assert devices(host) == {"lo", "eth0"}
    assert host.run("nft", "list", "ruleset").stdout == ""


@contextlib.contextmanager
def run_overlay_host(
    host: Namespace, rundir: Path, *arguments: str
) -> Iterator[subprocess.Popen[bytes]]:
    environment = ("env", "--default-signal=INT", f"MESHNET_PASSWORD={PASSWORD}")
    program = (f"OVS_RUNDIR={rundir}", sys.executable, str(EXAMPLES / "overlay_host.py"))
    command = (*environment, *program, *arguments, "--trust", "192.0.2.0/24")
    with host.start(*command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline().startswith(b"fast path:")
            yield process
        finally:
            process.kill()


def is_offloaded(host: Namespace, address: str) -> bool:
    """Return True if ``address`` replies to pings that bypass the program's TAP device."""

    def count_frames() -> int:
        lines = host.run("cat", "/proc/net/dev").stdout.splitlines()
        [counters] = [line.split() for line in lines if line.split()[0] == "example0:"]
        return int(counters[2]) + int(counters[10])

    before = count_frames()
    done = host.run("ping", "-q", "-f", "-c", "100", "-w", "3", address)
    return done.returncode == 0 and count_frames() - before < 50


def test_overlay_hosts_use_the_fast_path_even_after_a_crash(scratch: Path) -> None:
    with Underlay(2) as underlay:
        one, two = underlay.hosts
        start_second = partial(run_overlay_host, two, scratch, "10.32.0.2/24", Underlay.ipv4(1))
        with start_second():
            pass  # SIGKILL leaves the bridge, the tunnels and their ingress filter behind.
        assert devices(two) > {"lo", "eth0", "examplebr0"}
        with run_overlay_host(one, scratch, "10.32.0.1/24") as first, start_second() as second:
            wait_until(partial(pings, one, "10.32.0.2"), 30, "a reply over the overlay")
            wait_until(partial(is_offloaded, one, "10.32.0.2"), 30, "pings on the fast path")
            for process in (first, second):
                process.send_signal(signal.SIGINT)
                assert process.wait(30) == 0
        assert_is_clean(one)
        assert_is_clean(two)


def test_ovs_example_adds_and_removes_a_bridge(host: Namespace) -> None:
    with contextlib.ExitStack() as stack:
        switch = start_private_switch(host, stack)
        before = devices(host)
        # The library warns of a switch without the kernel datapath.
        warnings = 0 if has_datapath() else 1
        output = run_python(host, switch.directory, str(EXAMPLES / "use_ovs.py"), warnings=warnings)
        assert "example0-ovs" in output
        assert devices(host) - {"ovs-system"} == before - {"ovs-system"}


def test_ovs_example_reports_a_missing_switch_in_one_line(host: Namespace, scratch: Path) -> None:
    done = host.run("env", f"OVS_RUNDIR={scratch}", sys.executable, str(EXAMPLES / "use_ovs.py"))
    assert (done.returncode, done.stderr.count("\n")) == (1, 1)


@pytest.mark.parametrize("package", [tap, ovs, vxlan], ids=lambda package: package.__name__)
def test_program_in_the_docstring_runs(host: Namespace, scratch: Path, package: ModuleType) -> None:
    # The fallback stands in for the Open vSwitch kernel datapath, which few test hosts have.
    program = get_docstring_program(package)
    program = program.replace("ovs.open_fast_path(mesh", "ovs.open_fast_path(mesh, **FALLBACK")
    run_async(host, scratch, f"FALLBACK = dict(vxlan_fallback=True)\n{program}")
    assert_is_clean(host)


def test_program_in_the_guide_opens_the_tunnels(host: Namespace, scratch: Path) -> None:
    guide = section(page("guides/layers.md"), "Make a host a member of the overlay")
    [program] = python_blocks(guide)
    check = """
        from meshnet.linux.links import find_link
        task = asyncio.create_task(run_host(config))
        while not (task.done() or find_link("tap0-vx4")):
            await asyncio.sleep(0.01)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    """
    run_async(host, scratch, f"{program}\n{textwrap.dedent(check)}")
    assert_is_clean(host)


def test_program_in_the_guide_adds_an_allocated_address(host: Namespace, scratch: Path) -> None:
    [program] = python_blocks(section(page("guides/layers.md"), "Allocate the host's address"))
    check = """
        import subprocess
        async with Mesh(config, tap) as mesh:
            task = asyncio.create_task(add_allocated_address(mesh, tap))
            command = "ip", "-4", "route", "show", "dev", tap.name
            while not (task.done() or (routes := subprocess.check_output(command, text=True))):
                await asyncio.sleep(0.05)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        assert routes.startswith("10.32.0.0/12 "), routes
    """
    run_async(host, scratch, f"{program}\n{textwrap.dedent(check)}")


def test_refused_calls_leave_the_mesh_and_its_fast_path_intact(
    host: Namespace, scratch: Path
) -> None:
    body = """
        from meshnet.linux.links import find_link
        async with Mesh(config) as mesh:
            with pytest.raises(ConfigError):  # The mesh has no TAP device.
                await vxlan.open_fast_path(mesh)
        mesh = Mesh(config, tap)
        with pytest.raises(LocalProtocolError):
            await vxlan.open_fast_path(mesh)
        async with mesh:
            with pytest.raises(FastPathError) as no_bridge:
                await vxlan.open_fast_path(mesh)
            assert mesh.report()["fastpath"]["reason"] == str(no_bridge.value)
            for invalid in ({"port": 0}, {"port": 1023}, {"port": 65536}, {"driver": "vxlan"}):
                with pytest.raises(ConfigError):
                    await ovs.open_fast_path(mesh, **invalid)
        with open_bridge("br0", tap, peer):
            for port in (None, 7000):  # A restarted mesh can open a fast path again.
                async with mesh:
                    with pytest.raises(FastPathError):  # No switch is running.
                        await ovs.open_fast_path(mesh, driver="ovs")
                    path = await vxlan.open_fast_path(mesh, port=port)
                    assert (path.driver, path.port) == ("vxlan", port or 6784)
                    index = find_link("mesh0-vx4").index
                    with pytest.raises(LocalProtocolError):
                        await vxlan.open_fast_path(mesh)
                    assert find_link("mesh0-vx4").index == index
                assert find_link("mesh0-vx4") is None
    """
    run_async(host, scratch, body)
    assert_is_clean(host)
