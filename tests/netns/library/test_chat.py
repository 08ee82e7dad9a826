"""examples/chat under real uvicorn, with two workers on each host, outlives each of its workers."""

import contextlib
import json
import os
import re
import secrets
import signal
import socket
import sys
from http.client import HTTPConnection
from itertools import product

import pytest
from websockets.sync.client import connect

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.tools import assert_no_traceback, assert_succeeds, in_namespace, wait_until
from support.examples import EXAMPLES

HTTP_PORT = 8000
MESH_PORTS = 6783, 6784
TIMEOUT_S = 60
# One worker tends to accept every single connection, but both accept some of a burst.
BURST = 32


def list_owners(host, *selection):
    """Map the remote port of each TCP socket that `ss` selects to the pid of its process."""
    listing = assert_succeeds(host.run("ss", "-Htnp", *selection))
    return {port: int(pid) for port, pid in re.findall(r":([\d*]+) +users:.*?pid=(\d+)", listing)}


class Worker:
    """The uvicorn worker of a host that currently listens on a given port of the mesh."""

    def __init__(self, host, mesh_port):
        self._host, self._mesh_port = host, mesh_port
        self._http = HTTPConnection("localhost")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._http.close()

    def kill(self):
        pid = self._find_pid()
        os.kill(pid, signal.SIGKILL)
        self._http.close()
        wait_until(lambda: self._find_pid() != pid, TIMEOUT_S, "the worker to exit")

    def request(self, method, path, session=""):
        self._http.sock = self._http.sock or self._connect()
        self._http.request(method, path, headers={"cookie": f"session={session}"})
        response = self._http.getresponse()
        return response, json.load(response)

    def log_in(self, user):
        response, _ = self.request("POST", f"/login?user={user}")
        return re.match(r"session=([^;]+)", response.headers["set-cookie"])[1]

    def get_user(self, session):
        response, body = self.request("GET", "/me", session)
        return None if response.status == 401 else body

    def open_chat(self, session):
        return connect(
            "ws://localhost/chat",
            sock=self._connect(),
            additional_headers={"cookie": f"session={session}"},
            compression=None,
            close_timeout=0.1,
        )

    def _find_pid(self):
        return list_owners(self._host, "-l", f"sport = {self._mesh_port}").get("*")

    def _connect(self):
        """Connect until this worker accepts, because a host's workers share their listener."""
        pid = wait_until(self._find_pid, TIMEOUT_S, "the worker to start its peer")

        def open_connections():
            address = "127.0.0.1", HTTP_PORT
            return [socket.create_connection(address, TIMEOUT_S) for _ in range(BURST)]

        def try_connections():
            with contextlib.ExitStack() as stack, contextlib.suppress(ConnectionRefusedError):
                burst = list(map(stack.enter_context, in_namespace(self._host, open_connections)))
                owners = list_owners(self._host, f"sport = {HTTP_PORT}")
                for sock in burst:
                    if owners.get(str(sock.getsockname()[1])) == pid:
                        return sock.dup()
            return None

        return wait_until(try_connections, TIMEOUT_S, "the worker to accept a connection")


@contextlib.contextmanager
def run_uvicorn(host, variables, log_path):
    command = sys.executable, "-m", "uvicorn", "--app-dir", str(EXAMPLES / "chat"), "chat:app"
    options = "--workers", "2", "--no-access-log", "--timeout-keep-alive", "600"
    with log_path.open("wb") as log:
        process = host.start("env", *variables, *command, *options, stdout=log)
    try:
        yield
        process.terminate()
        process.wait(TIMEOUT_S)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print(log_path.read_text())
    assert_no_traceback(log_path.read_text())


@contextlib.contextmanager
def run_service(host_count, directory):
    """Start the service as the guide does, and yield its workers."""
    addresses = [Underlay.ipv4(number + 1) for number in range(host_count)]
    peers = " ".join(f"{address}:{port}" for address, port in product(addresses, MESH_PORTS))
    variables = f"CHAT_PEERS={peers}", f"MESHNET_PASSWORD={secrets.token_hex()}"
    with Underlay(host_count) as underlay, contextlib.ExitStack() as stack:
        workers = []
        for address, host in zip(addresses, underlay.hosts, strict=True):
            stack.enter_context(run_uvicorn(host, variables, directory / f"{address}.log"))
            workers += (stack.enter_context(Worker(host, port)) for port in MESH_PORTS)
            assert [worker.get_user("") for worker in workers] == [None] * len(workers)
        yield workers


def assert_chat_reaches_all(workers, session):
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(worker.open_chat(session)) for worker in workers]
        for number, sender in enumerate(clients):
            sender.send(str(number))
            assert {client.recv(TIMEOUT_S) for client in clients} == {f"ann: {number}"}


@pytest.mark.parametrize("host_count", [1, 2])
def test_sessions_logouts_and_chat_outlive_each_worker(host_count, tmp_path):
    with run_service(host_count, tmp_path) as workers:
        ann = workers[0].log_in("ann")
        users = {ann: "ann"}
        for number, victim in enumerate(workers):
            users[victim.log_in(f"user{number}")] = f"user{number}"
            ended = workers[number - 1].log_in("bob")
            victim.request("POST", "/logout", ended)
            users[ended] = None

            victim.kill()

            # The replacement must have the sessions for its first request.
            for worker in victim, *workers:
                assert {session: worker.get_user(session) for session in users} == users
            assert_chat_reaches_all(workers, ann)


def test_client_that_does_not_read_stalls_no_other(tmp_path):
    with run_service(1, tmp_path) as (a, b):
        ann = a.log_in("ann")
        with a.open_chat(ann) as sender, b.open_chat(ann), b.open_chat(ann) as reader:
            # 12 MB exceed the idle client's queue and both socket buffers.
            for number in range(200):
                text = f"{number:60000}"
                sender.send(text)
                assert sender.recv(4) == reader.recv(4) == f"ann: {text}"
