"""The standby's handover of the plugin socket, and its responses."""

import json
import socket
import tempfile
import threading
import time
from pathlib import Path

import pytest

from meshnet.features.docker import standby

POOL = "10.32.0.0/12,10.32.0.0/12"


def respond(method, **request):
    return standby.build_response(method, json.dumps(request).encode())


def test_replay_succeeds_and_allocation_fails():
    assert respond("IpamDriver.RequestPool", Pool="10.32.0.0/12")["PoolID"] == POOL
    request = {"PoolID": POOL, "Address": "10.32.0.9"}
    assert respond("IpamDriver.RequestAddress", **request)["Address"] == "10.32.0.9/12"
    for fields in ({"Options": {standby.MAC_KEY: "02:00:00:00:00:01"}}, {"Address": ""}):
        response = respond("IpamDriver.RequestAddress", **request | fields)
        assert standby.UNAVAILABLE in response["Error"]
    assert standby.UNAVAILABLE in standby.build_response("NetworkDriver.Join", b"")["Err"]
    assert respond("NetworkDriver.GwAllocCheck") is None


@pytest.fixture
def path():
    with tempfile.TemporaryDirectory() as directory:  # Socket paths are limited to 107 bytes.
        yield Path(directory, "meshnet.sock")


def connect_to_standby(path):
    deadline = time.monotonic() + 30
    while True:
        client = socket.socket(socket.AF_UNIX)
        client.settimeout(30)
        if client.connect_ex(str(path)) == 0:
            return client
        client.close()
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_held_request_is_forwarded_to_the_returning_node(path):
    with socket.socket(socket.AF_UNIX) as killed:
        killed.bind(str(path))
    serving = threading.Thread(target=standby.Standby(path, is_transient=False).run, daemon=True)
    serving.start()
    request = b"POST /NetworkDriver.Join HTTP/1.1\r\nContent-Length: 2\r\n\r\n{}"
    with connect_to_standby(path) as held, connect_to_standby(path) as later:
        held.sendall(request)
        later.sendall(b"POST /NetworkDriver.Leave HTTP/1.1\r\n\r\n")
        assert later.recv(12) == b"HTTP/1.1 200"  # So the standby has accepted both.
        standby.evict_standby(path)
        with socket.create_server(str(path), family=socket.AF_UNIX) as node:
            node.settimeout(30)
            with node.accept()[0] as forwarded:
                assert forwarded.recv(1000) == request
                forwarded.sendall(b"the node's response")
            assert held.recv(1000) == b"the node's response"
            serving.join(30)
            assert not serving.is_alive()
            standby.evict_standby(path)
            assert [each.name for each in path.parent.iterdir()] == [path.name]
