"""Which picked-up connections the enforcer probes, and what it concludes from the replies."""

import struct
from ipaddress import ip_address

import pytest

from meshnet.features.policy.enforcer import mistaken_roles
from meshnet.features.policy.enforcer.mistaken_roles import (
    Connection,
    RoleCorrector,
    build_probes,
    find_suspects,
    is_listening,
)
from meshnet.features.policy.engine.compiler import Compiler
from meshnet.features.policy.model import BridgePort, Guards, Workload
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.conntrack import Flow

LOCAL, REMOTE, HOST, VIP = (ip_address(f"10.32.0.{n}").packed for n in (2, 3, 4, 5))
PORT = BridgePort(7, "vethm7", b"\2\0\0\0\0\1")
INBOUND = Connection(REMOTE, 900, LOCAL, 50000)


@pytest.fixture
def compiler():
    compiler = Compiler("meshbr0")
    compiler.put_workload("db", Workload("db", {}, (LOCAL,), True, port=PORT))
    compiler.put_workload("host", Workload("host", {"kind": ("host",)}, (HOST,), True))
    compiler.compile("skeleton", Guards(), can_filter=True)
    return compiler


def reverse(connection):
    return Connection(*connection[2:], *connection[:2])


def refuse_all(*_):
    return "ingress"


@pytest.mark.parametrize(
    ("connection", "is_suspect"),
    [
        (INBOUND, True),
        (INBOUND._replace(source_port=40001), True),
        (INBOUND._replace(source_port=40000, destination_port=5432), False),
        (INBOUND._replace(destination_port=5432), False),
        (INBOUND._replace(destination=HOST), False),
        (Connection(LOCAL, 900, REMOTE, 50000), False),
    ],
)
def test_only_a_forbidden_connection_to_a_containers_client_port_is_suspect(
    compiler, connection, is_suspect
):
    for original in (connection, reverse(connection)):
        flows = [Flow(6, original, reverse(original), True)]
        assert list(find_suspects(flows, compiler, refuse_all)) == [connection] * is_suspect
        assert list(find_suspects(flows, compiler, lambda *_: None)) == []


def test_the_originator_of_a_translated_flow_is_its_client(compiler):
    balanced = Flow(6, Connection(REMOTE, 900, VIP, 80), reverse(INBOUND), True)
    masqueraded = Flow(6, reverse(INBOUND), INBOUND._replace(destination=HOST), True)
    assert list(find_suspects([balanced], compiler, refuse_all)) == [INBOUND]
    assert list(find_suspects([masqueraded], compiler, refuse_all)) == []


def test_a_reset_follows_each_probe(compiler):
    probes = list(build_probes(compiler, INBOUND))
    assert {(port, frame[:6], frame[26:34]) for port, frame in probes} == {
        (PORT.name, PORT.mac, REMOTE + LOCAL)
    }
    segments = [struct.unpack_from(">HHI5xB", frame, 34) for _, frame in probes]
    assert segments == [(0, 0, 1, 2), (0, 0, 2, 4), (0, 50000, 1, 2), (0, 50000, 2, 4)]


@pytest.mark.parametrize(
    ("ports", "expected"), [([50000], True), ([], False), ([50002], False), ([0, 50000], False)]
)
def test_a_container_that_accepts_every_port_is_no_proven_server(ports, expected):
    assert is_listening(INBOUND, {LOCAL + struct.pack(">H2x", each) for each in ports}) == expected


def test_cut_connections_are_bounded_and_leave_once_they_are_allowed(compiler, monkeypatch):
    def list_ports():
        return [int.from_bytes(key[12:14]) for key in compiler.filter.list_elements("cut_ingress4")]

    monkeypatch.setattr(nftables, "read_elements", lambda *_: {})
    monkeypatch.setattr(mistaken_roles, "MAX_CUT_CONNECTIONS", 2)
    corrector = RoleCorrector(compiler)
    for port in (1, 2, 3, 3):
        corrector.cut(INBOUND._replace(destination_port=port), "ingress")
    assert not corrector.release_allowed(refuse_all)
    assert list_ports() == [2, 3]
    assert corrector.release_allowed(lambda *flow: "ingress" if flow[3] == 2 else None)
    assert list_ports() == [2]
