"""Measuring a container in real namespaces and cgroups. tests/uml/ repeats this on cgroup v2."""

import contextlib
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshnet.cli.lab.hosts import Namespace, terminate
from meshnet.features.view import Listener
from meshnet.features.view.facts import Process
from meshnet.features.view.usage.container import ContainerMeter
from meshnet.linux.containers.cgroups import CgroupLocator
from meshnet.linux.containers.processes import ProcessTable
from meshnet.linux.links import find_link
from netns.fixtures.cgroups import Cgroup
from netns.fixtures.tools import in_namespace, wait_until

MIB = 2**20
SERVER = r"""use Socket; $0 = "server\xff";
socket(A, AF_INET, SOCK_STREAM, 0); bind(A, pack_sockaddr_in(81, INADDR_LOOPBACK)); listen(A, 1);
socket(B, AF_INET, SOCK_DGRAM, 0); bind(B, pack_sockaddr_in(53, INADDR_ANY));
socket(C, AF_INET, SOCK_DGRAM, 0); connect(C, pack_sockaddr_in(53, INADDR_LOOPBACK));
socket(D, AF_INET, SOCK_STREAM, 0); connect(D, pack_sockaddr_in(81, INADDR_LOOPBACK));
vec($memory, 8 * 2**20, 8) = 1; 1 while 1"""


@pytest.fixture
def lab():
    """Provide a container with a busy server, and a function that measures it once."""
    with contextlib.ExitStack() as stack:
        cgroup = stack.enter_context(Cgroup("container"))
        host, box = (stack.enter_context(contextlib.closing(Namespace())) for _ in range(2))
        host.ip(f"link add port type veth peer name eth0 netns {box.pid}")
        server = box.start(*cgroup.wrap("perl", "-e", SERVER))
        stack.callback(terminate, [server])
        comm = Path(f"/proc/{server.pid}/comm")
        wait_until(lambda: comm.read_bytes().startswith(b"server"), 30, "the server")
        cgroup.limit(0.1, 64 * MIB)
        cgroup.add(box.pid)

        table, locator = ProcessTable(), CgroupLocator(Path("/proc/self/mountinfo").read_text())
        meter = ContainerMeter(in_namespace(host, lambda: find_link("port").index), "", 0.0)
        rounds = iter(range(10, 10**6, 10))

        def measure():
            """Return the fact and the usage, as if 10 s had passed since the previous call."""
            now = next(rounds)
            table.scan()
            meter.locate(table, locator, now)
            meter.inspect(table, 1.0, now)
            usage = meter.sample(now)
            return meter.build_fact("id", 0), usage

        yield SimpleNamespace(
            cgroup=cgroup, stack=stack, measure=lambda: in_namespace(host, measure)
        )


def test_usage_is_credited_only_while_the_cgroup_is_the_containers_own(lab):
    def has_started():
        fact, usage = lab.measure()
        return len(fact.listeners) == 2 and usage and usage.memory > 8 * MIB

    wait_until(has_started, 60, "the server's sockets and memory")
    started_at = time.monotonic()
    time.sleep(1)
    fact, usage = lab.measure()
    assert 0.02 < usage.cpu * 10 / (time.monotonic() - started_at) < 0.2
    assert 8 * MIB < usage.memory < 24 * MIB
    wait_until(lambda: lab.measure()[1].pressure > 0.5, 60, "throttling")
    assert (fact.cpu_limit, fact.memory_limit, fact.error) == (0.1, 64 * MIB, "")
    assert fact.processes == (Process("server\ufffd"), Process("sleep"))
    assert fact.listeners == (Listener("udp", "0.0.0.0", 53), Listener("tcp", "127.0.0.1", 81))

    lab.cgroup.limit(0.05, 32 * MIB)
    assert lab.measure()[0] == fact.replaced(cpu_limit=0.05, memory_limit=32 * MIB)

    outsider = subprocess.Popen(["sleep", "infinity"])
    lab.stack.callback(terminate, [outsider])
    lab.cgroup.add(outsider.pid)
    shared, usage = lab.measure()
    assert (usage, shared.cpu_limit, shared.processes) == (None, 0, fact.processes)
    assert "shares its cgroup" in shared.error
