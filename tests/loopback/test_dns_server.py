"""The DNS server of a node process: its lifecycle, commands, report and handling of bad input."""

import contextlib
import json
import os
import random
import signal
import socket
from pathlib import Path
from types import SimpleNamespace

import dns.message
import dns.query
import dns.rcode
import pytest

from fuzz.harness import load
from meshnet.client import Client
from meshnet.errors import ApiError
from netns.fixtures.tools import get_error_line, wait_until
from support.cli import run_cli
from support.matrix import deep_only
from support.mutations import mutate
from support.names import free_port
from support.node_process import get, node
from support.processes import rss_mib


@contextlib.contextmanager
def running(directory, *options, port=None):
    port, api = port or free_port(), directory / "api.sock"
    listen = ("--dns-listen", f"127.0.0.1:{port}", "--dns-upstream", f"127.0.0.1:{free_port()}")
    with node(directory, *listen, *options) as served:
        handle = SimpleNamespace(port=port, served=served, client=Client(api))
        handle.type = lambda *words: run_cli("dns", *words, "--api", api)
        handle.report = lambda: handle.client.report()["dns"]
        handle.troubles = lambda: {
            row["id"]: row["text"] for row in handle.client.report()["troubles"]
        }
        wait_until(lambda: handle.client.answers, 10, "the node")
        yield handle


def send_query(server, name, type_="A"):
    wait_until(lambda: server.report()["listen"], 10, "the sockets")
    return dns.query.udp(dns.message.make_query(name, type_), "127.0.0.1", 10, server.port)


def addresses(server, name):
    return sorted(str(each) for some in send_query(server, name).answer for each in some)


def test_added_names_are_served_and_survive_server_and_node_restarts(tmp_path):
    options = ("--dns-domain", "Example.Test.", "--metrics", "127.0.0.1:0", "--nickname", "one")
    with running(tmp_path, *options) as server:
        added = server.type("add", "db.example.test", "192.168.1.5", "192.168.1.6", "--json")
        assert json.loads(added.stdout)["name"] == "db.example.test"
        assert server.report()["pid"] == 0
        assert addresses(server, "db.example.test") == ["192.168.1.5", "192.168.1.6"]
        assert server.type("remove", "DB", "192.168.1.6").stdout == "192.168.1.6\n"
        assert server.type("lookup", "db").stdout == "192.168.1.5\n"
        assert server.type("lookup", "192.168.1.5").stdout == "db\n"
        assert server.type("list").stdout.split()[5:] == ["db", "192.168.1.5", "added", "-", "ok"]
        assert "web not found" in get_error_line(server.type("lookup", "web"), 1)
        assert "192.168.1.6 is an address" in get_error_line(
            server.type("add", "192.168.1.6", "db"), 1
        )
        dotted = {"name": "git.example.com", "targets": ["192.168.1.7"]}
        assert (
            "git.example.com.example.test"
            in server.client.call("POST", "/v1/dns/add", dotted)["warnings"][0]
        )
        assert "'web'" in get_error_line(server.type("add", "www", "web"), 1)

        wait_until(lambda: server.report()["questions"] == {"A": {"found": 1}}, 10, "the count")
        os.kill(server.report()["pid"], signal.SIGKILL)
        assert addresses(server, "db") == ["192.168.1.5"]
        counted = 'meshnet_dns_questions_total{result="found",type="A"} 2.0'
        wait_until(
            lambda: counted in get(server.served["metrics"], "/metrics")[2], 10, "both counts"
        )
        pid = server.report()["pid"]
    assert not Path("/proc", str(pid)).exists()
    with running(tmp_path, port=server.port) as server:
        assert addresses(server, "db.mesh.internal") == ["192.168.1.5"]


@pytest.mark.slow
def test_reload_changes_the_ttl_and_dead_upstreams_are_a_trouble(tmp_path):
    (file := tmp_path / "meshnet.toml").write_text("[dns]\nttl = 7\n")
    with running(tmp_path, "--config", str(file)) as server:
        assert send_query(server, "x.mesh.internal").authority[0].ttl == 7
        file.write_text("[dns]\nttl = 9\n")
        server.client.reload()
        wait_until(
            lambda: send_query(server, "x.mesh.internal").authority[0].ttl == 9, 10, "the new TTL"
        )
        assert [send_query(server, "example.com").rcode() for _ in range(3)] == [
            dns.rcode.SERVFAIL
        ] * 3
        wait_until(lambda: "dns-no-upstream" in server.troubles(), 10, "the trouble")


@pytest.mark.slow
@deep_only(cases=["2"])
@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM])
def test_port_conflict_names_the_process_and_the_node_keeps_running(tmp_path, kind):
    with socket.socket(type=kind) as other:
        other.bind(("127.0.0.1", port := free_port()))
        if kind == socket.SOCK_STREAM:
            other.listen()
        with running(tmp_path, port=port) as server:
            text = wait_until(lambda: server.troubles().get("dns-not-listening"), 10, "the trouble")
            assert f"port {port}" in text
            assert f"(process {os.getpid()})" in text
            other.close()
            server.client.call("POST", "/v1/dns/add", {"name": "db", "targets": ["192.168.1.5"]})
            assert addresses(server, "db") == ["192.168.1.5"]
            assert "dns-not-listening" not in server.troubles()


@pytest.mark.slow
def test_connections_queue_while_the_server_is_stalled(tmp_path):
    with running(tmp_path) as server, contextlib.ExitStack() as stack:
        send_query(server, "x.mesh.internal")
        os.kill(pid := server.report()["pid"], signal.SIGSTOP)
        stack.callback(os.kill, pid, signal.SIGCONT)
        for _ in range(125):  # Before Linux 5.4 the backlog is capped at 128.
            stack.enter_context(socket.create_connection(("127.0.0.1", server.port), 5))


@deep_only
@pytest.mark.slow
def test_stopped_server_is_replaced_and_reported(tmp_path):
    with running(tmp_path) as server:
        send_query(server, "x.mesh.internal")
        os.kill(server.report()["pid"], signal.SIGSTOP)
        wait_until(lambda: "process-ends" in server.troubles(), 30, "the trouble")
        assert send_query(server, "x.mesh.internal").rcode() == dns.rcode.NXDOMAIN


@pytest.mark.slow
def test_no_dns_disables_the_listener_and_adding_names(tmp_path):
    with running(tmp_path, "--no-dns") as server:
        with pytest.raises(ApiError, match="no-dns"):
            server.client.call("POST", "/v1/dns/add", {"name": "db", "targets": ["192.168.1.5"]})
        assert server.report()["reason"] == "--no-dns"
        socket.create_server(("127.0.0.1", server.port)).close()


@deep_only
def test_malformed_queries_cause_no_crash_stall_or_leak(tmp_path):
    inputs, rng = load("name_server").inputs(), random.Random(1)

    def flood(count):
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            for number in range(count):
                data = mutate(rng.choice(inputs), inputs, rng)[:4000]
                data = data if number % 3 else rng.randbytes(rng.randrange(600))
                udp.sendto(data, ("127.0.0.1", server.port))
                if number % 100 == 0:
                    with socket.create_connection(("127.0.0.1", server.port)) as tcp:
                        tcp.sendall(len(data).to_bytes(2, "big") + data + rng.randbytes(50))
                    assert send_query(server, "x.mesh.internal").rcode() == dns.rcode.NXDOMAIN

    # On exit, `running` asserts that neither the node nor the DNS server logged a traceback.
    with running(tmp_path) as server:
        send_query(server, "x.mesh.internal")
        flood(2000)
        pid = server.report()["pid"]
        before_mib, files = rss_mib(pid), len(list(Path(f"/proc/{pid}/fd").iterdir()))
        flood(10_000)
        assert server.report()["pid"] == pid
        assert rss_mib(pid) < before_mib + 4
        wait_until(lambda: len(list(Path(f"/proc/{pid}/fd").iterdir())) <= files, 10, "closed fds")
