"""Contract tests for a takeover under traffic, which every data path must pass.

The `netns` tier subclasses them for the host's kernel, and the `uml` tier for a kernel that has
Open vSwitch and ESP.
"""

import concurrent.futures
import contextlib
import itertools
import os
import socket
import threading
import time
from collections.abc import Iterator
from functools import partial
from typing import Any, ClassVar

import pytest

from meshnet.cli.lab.hosts import Namespace
from meshnet.cli.lab.mesh import LabHost, LabMesh
from meshnet.linux.firewall.nftables import get_table_name
from meshnet.settings.options import EXIT_REPLACED
from meshnet.store.identity import load_seed
from meshnet.wire.identity import Identity
from netns.containers import Container, container
from netns.fast_path import is_offloaded
from netns.tools import (
    assert_no_traceback,
    get_report,
    pings,
    tcp_connection,
    tcp_listener,
    udp_socket,
    wait_for_stable_addresses,
    wait_until,
)

TIMEOUT_S = 60.0
_SO_RCVBUFFORCE = 33


class NumberedStream(contextlib.ExitStack):
    """Sends numbered datagrams to an overlay address, and records which arrive and when."""

    def __init__(
        self, sender: Namespace, receiver: Namespace, address: str, interval_s: float = 0.005
    ) -> None:
        super().__init__()
        self._in = self.enter_context(udp_socket(receiver, address))
        self._in.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 2**24)
        self._in.setblocking(False)
        self._out = self.enter_context(udp_socket(sender))
        self._out.connect(self._in.getsockname())  # An ICMP error now makes `send` fail.
        self._sent_at: list[float] = []
        self._arrived: set[int] = set()
        self._errors: list[OSError] = []
        self._stopped = threading.Event()
        thread = threading.Thread(target=self._run, args=(interval_s,))
        thread.start()
        self.callback(thread.join)
        self.callback(self._stopped.set)

    def _run(self, interval_s: float) -> None:
        while not self._stopped.wait(interval_s):
            self._sent_at.append(time.monotonic())
            try:
                self._out.send((len(self._sent_at) - 1).to_bytes(4, "big"))
            except OSError as error:
                self._errors.append(error)
            with contextlib.suppress(BlockingIOError):
                while True:
                    self._arrived.add(int.from_bytes(self._in.recv(4), "big"))

    def count_arrived(self) -> int:
        """Return the number of datagrams that have arrived. Asserts that some were sent."""
        assert len(self._sent_at) > len(self._errors)
        return len(self._arrived)

    def list_lost(self) -> list[int]:
        """Return the datagrams lost so far, once later ones arrive. Asserts that no send failed."""
        count = len(self._sent_at)
        wait_until(
            lambda: max(self._arrived.copy(), default=0) > count + 20, TIMEOUT_S, "datagrams"
        )
        assert not self._errors, self._errors
        return sorted(set(range(count)) - self._arrived.copy())

    def measure_pause_s(self) -> float:
        """Return the longest time during which every datagram that was sent got lost."""
        runs = itertools.groupby(enumerate(self.list_lost()), lambda pair: pair[1] - pair[0])
        numbers = [[number for _, number in run] for _, run in runs]
        return max((self._sent_at[n[-1] + 1] - self._sent_at[n[0]] for n in numbers), default=0.0)


class TcpStream(contextlib.ExitStack):
    """A TCP connection between two hosts, too slow to cause congestion, which must survive."""

    def __init__(self, sender: LabHost, receiver: LabHost) -> None:
        super().__init__()
        address = receiver.overlay_ipv4
        listener = self.enter_context(tcp_listener(receiver.namespace, address, 0))
        out = self.enter_context(tcp_connection(sender.namespace, *listener.getsockname()))
        incoming = self.enter_context(listener.accept()[0])
        for end in (out, incoming):
            end.settimeout(TIMEOUT_S)
        self._stopped = threading.Event()
        pool = self.enter_context(concurrent.futures.ThreadPoolExecutor(1))
        self.callback(pool.submit(self._run, out, incoming).result)
        self.callback(self._stopped.set)

    def _run(self, out: socket.socket, incoming: socket.socket) -> None:
        is_last = False
        with incoming.makefile("rb") as stream:
            while not is_last:
                is_last, data = self._stopped.wait(0.01), os.urandom(4000)
                out.sendall(data)
                assert stream.read(len(data)) == data


def take_over(mesh: LabMesh, *hosts: LabHost, options: tuple[str, ...] = ()) -> None:
    """Replace the nodes of ``hosts`` concurrently, and wait until their predecessors exit."""
    predecessors = [host.node for host in hosts]
    for host in hosts:
        mesh.start_node(host, "--take-over", *options)
    for host, predecessor in zip(hosts, predecessors, strict=True):
        assert predecessor is not None
        try:
            assert predecessor.wait(TIMEOUT_S) == EXIT_REPLACED, host.log.read_text()
        finally:
            predecessor.kill()


def wait_renegotiated(mesh: LabMesh) -> None:
    mesh.wait_full_mesh(TIMEOUT_S)
    mesh.wait_fast_paths(TIMEOUT_S)


def wait_offloaded(host: LabHost, sender: Container, receiver: Container) -> None:
    wait_until(partial(pings, sender.namespace, receiver.ipv4), TIMEOUT_S, "a reply")
    wait_until(lambda: get_report(host)["fastpath"]["counters"], TIMEOUT_S, "the counters")
    wait_until(partial(is_offloaded, host, sender, receiver), TIMEOUT_S, "offload")


def list_indexes(host: LabHost) -> set[str]:
    """Return the index and name of each device, which differ for a recreated device."""
    lines = host.namespace.run("ip", "-o", "link").stdout.splitlines()
    return {line.partition(": <")[0] for line in lines}


class TakeoverContract:
    """The takeover tests for a fast path, whose LabMesh arguments are ``settings``."""

    settings: ClassVar[dict[str, Any]]

    @pytest.fixture(scope="class")
    @classmethod
    def fast(cls) -> Iterator[LabMesh]:
        with LabMesh(2, **cls.settings) as mesh:
            wait_renegotiated(mesh)
            yield mesh
            for host in mesh.hosts:
                assert_no_traceback(host.log.read_text())

    def test_hosts_in_quick_succession_lose_no_datagram(self, fast: LabMesh) -> None:
        one, two = fast.hosts
        with container(one.namespace, 140) as first, container(two.namespace, 141) as second:
            wait_offloaded(one, first, second)
            wait_offloaded(two, second, first)
            # Open vSwitch's user-space datapath drops packets while a host's addresses or routes
            # change, as they do when a new veth finishes duplicate address detection.
            for host in fast.hosts:
                wait_for_stable_addresses(host.namespace)
            devices = [list_indexes(host) for host in fast.hosts]
            with (
                TcpStream(one, two),
                NumberedStream(first.namespace, second.namespace, second.ipv4) as forward,
                NumberedStream(second.namespace, first.namespace, first.ipv4) as backward,
            ):
                take_over(fast, one)
                take_over(fast, two)
                wait_renegotiated(fast)
                lost = forward.list_lost(), backward.list_lost()
                assert lost == ([], []), (lost, *(host.log.read_text() for host in fast.hosts))
            assert [list_indexes(host) for host in fast.hosts] == devices
            # The successors manage the adopted state: they add flows, and find nothing amiss.
            with container(two.namespace, 142) as third:
                wait_offloaded(one, first, third)
        for host in fast.hosts:
            assert get_report(host)["fastpath"]["reason"] == ""
            assert "the kernel carries no frames" not in host.log.read_text()

    def test_successor_without_a_fast_path_leaves_no_tunnel(self, fast: LabMesh) -> None:
        one, two = fast.hosts
        with TcpStream(one, two):
            take_over(fast, one, options=("--fastpath", "off"))
            wait_until(partial(pings, two.namespace, one.overlay_ipv4), TIMEOUT_S, "a reply")
        assert_no_fast_path_state(one)
        take_over(fast, one)
        wait_renegotiated(fast)


def assert_no_fast_path_state(host: LabHost) -> None:
    peer = Identity.of_seed(load_seed(host.directory / "state", repair=False)).name
    assert not [name for name in list_indexes(host) if "mesh0-" in name]
    names = host.namespace.run("nft", "list", "tables").stdout.split()
    own = {name for name in names if name.startswith(get_table_name(peer))}
    assert own <= {f"{get_table_name(peer)}-plaintext"}  # That table guards user space too.
    for kind in ("policy", "state"):
        assert host.namespace.run("ip", "xfrm", kind).stdout == ""
