"""The `meshnet` commands, run as subprocesses against live nodes."""

import json
import re
from pathlib import Path

import pytest

import meshnet as package
from meshnet.cli.lab.mesh import LabHost, LabMesh
from netns.fixtures.containers import BRIDGE
from netns.fixtures.tools import (
    get_error_line,
    get_report,
    meshnet,
    parse_json_output,
    pings,
    wait_until,
)

QUERY_COMMANDS = ("status", "peers", "connections", "targets", "report")


@pytest.fixture
def here(mesh: LabMesh) -> LabHost:
    """Return the host whose node the commands query."""
    return mesh.hosts[0]


def run_cli(host: LabHost, *arguments: str) -> str:
    result = meshnet(*arguments, "--api", host.api)
    assert result.returncode == 0, result.stderr
    assert result.stderr == ""
    return result.stdout


def test_status_shows_identity_network_and_connections(here: LabHost) -> None:
    output = run_cli(here, "status", "-v")
    report = get_report(here)
    for text in (report["name"], "h1", "meshnet", "password", "mesh0", "1376", "2 established"):
        assert text in output
    assert "OPEN" not in output


def test_status_shows_overlay_addresses_with_their_prefix_lengths(here: LabHost) -> None:
    report = get_report(here)
    assert [each.partition("/")[0] for each in report["overlay_networks"]] == report[
        "overlay_addresses"
    ]
    [ipv4] = [network for network in report["overlay_networks"] if ":" not in network]
    assert 8 <= int(ipv4.partition("/")[2]) <= 30
    assert re.search(f"^Overlay .*{ipv4}", run_cli(here, "status", "-v"), re.M)


def test_overlay_networks_match_overlay_addresses_while_addresses_change(here: LabHost) -> None:
    """The kernel shows a change before the node's debounced poll does; no report mixes the two."""
    network = "fd77::1/64"

    def is_listed() -> bool:
        report = get_report(here)
        networks = report["overlay_networks"]
        assert [each.partition("/")[0] for each in networks] == report["overlay_addresses"]
        return network in networks

    here.namespace.ip(f"addr add {network} dev mesh0 nodad")
    try:
        wait_until(is_listed, 10, "the added address")
    finally:
        here.namespace.ip(f"addr del {network} dev mesh0")
    wait_until(lambda: not is_listed(), 10, "removal of the address")


def test_peers_lists_all_peers_and_marks_the_local_one(mesh: LabMesh, here: LabHost) -> None:
    rows = run_cli(here, "peers").splitlines()[1:]
    assert len(rows) == 3
    for host in mesh.hosts:
        [row] = [row for row in rows if get_report(host)["name"] in row]
        assert host.nickname in row
        assert "yes" in row
        assert ("(this node)" in row) is (host is here)


def test_connections_shows_state_path_and_cipher(here: LabHost) -> None:
    rows = run_cli(here, "connections").splitlines()[1:]
    assert len(rows) == 2
    for row in get_report(here)["connections"]:
        [line] = [line for line in rows if row["nickname"] in line.split()]
        for text in (row["address"], "established", "direct", row["cipher"]):
            assert text in line


def test_json_output_matches_the_report(here: LabHost) -> None:
    report = json.loads(run_cli(here, "report"))
    assert report["ready"] is True
    assert report["open"] is False
    assert report["version"] == package.__version__
    assert len(report["routes"]) == 2
    assert set(report["data_path"]) == {
        "on_demand",
        "offloads",
        "counters",
        "drops",
        "workers",
        "multicast_groups",
    }
    status = json.loads(run_cli(here, "status", "--json"))
    assert set(status) == set(report)
    peers = json.loads(run_cli(here, "peers", "--json"))
    assert {row["name"] for row in peers} == {row["name"] for row in report["peers"]}
    assert all(row["reachable"] for row in peers)
    connections = json.loads(run_cli(here, "connections", "--json"))
    assert {row["peer"] for row in connections} == {row["peer"] for row in report["connections"]}
    assert all(row["encrypted"] and row["mtu"] == 1376 for row in connections)


@pytest.mark.parametrize("form", ["nickname", "name", "8 digits"])
def test_ping_accepts_a_nickname_name_or_name_prefix(
    mesh: LabMesh, here: LabHost, form: str
) -> None:
    other = mesh.hosts[2]
    name = get_report(other)["name"]
    peer = {"nickname": other.nickname, "name": name, "8 digits": name[:8]}[form]
    lines = run_cli(here, "ping", peer, "-c", "2").splitlines()
    assert [f"{peer}: seq=" in line and "time=" in line for line in lines] == [True, True, False]
    assert re.findall(r"\d+%?", lines[-1])[:3] == ["2", "2", "0%"]  # Sent, received, lost.


def test_ping_json_lists_the_replies(here: LabHost) -> None:
    result = meshnet("ping", "h2", "-c", "2", "--json", "--api", here.api)
    replies = parse_json_output(result)
    assert [reply["seq"] for reply in replies] == [1, 2]
    assert all(0 < reply["rtt_ms"] < 1000 for reply in replies)


@pytest.mark.parametrize("peer", ["nobody", "00000000", "h", ""])
def test_ping_of_an_unknown_peer_fails_with_one_line(here: LabHost, peer: str) -> None:
    line = get_error_line(meshnet("ping", peer, "--api", here.api), 1)
    assert f"'{peer}'" in line
    assert "meshnet peers" in line


@pytest.mark.parametrize(
    "command", [(name,) for name in QUERY_COMMANDS] + [("ping", "h2")], ids=" ".join
)
def test_missing_node_error_names_the_api_socket(scratch: Path, command: tuple[str, ...]) -> None:
    api = scratch / "none.sock"
    line = get_error_line(meshnet(*command, "--api", api), 1)
    assert str(api) in line
    assert "--api" in line


@pytest.mark.parametrize(
    "arguments",
    [
        ("nonsense",),
        ("status", "--nonsense"),
        ("status", "surplus"),
        ("ping",),
        ("ping", "h2", "-c", "0"),
        ("ping", "h2", "-c", "many"),
        ("ping", "h2", "--timeout", "100"),
        ("lab", "run", "--hosts", "0"),
        ("lab", "nonsense"),
    ],
    ids=" ".join,
)
def test_usage_error_is_one_line_with_status_2(arguments: tuple[str, ...]) -> None:
    assert "--help" in get_error_line(meshnet(*arguments), 2)


@pytest.mark.parametrize("arguments", [("--help",), ("ping", "-h"), ("lab", "run", "--help")])
def test_help_is_printed(arguments: tuple[str, ...]) -> None:
    result = meshnet(*arguments)
    assert result.returncode == 0
    assert "Usage:" in result.stdout


def test_status_lists_no_address_that_a_host_has_only_borrowed(site) -> None:
    one, other = site.pair()
    borrowed, own = "10.32.200.9", other.address()
    other.namespace.ip(f"addr add {borrowed}/12 dev {BRIDGE}")
    other.namespace.run("arping", "-c1", "-U", "-I", BRIDGE, borrowed)
    wait_until(lambda: pings(other.namespace, one.address(), "-I", borrowed), 10, "its use")
    other.namespace.ip(f"addr del {borrowed}/12 dev {BRIDGE}")
    name = other.report()["name"]

    def list_addresses() -> list[str]:
        [row] = (each for each in one.report()["peers"] if each["name"] == name)
        return [each for each in row["overlay_addresses"] if "." in each]

    wait_until(lambda: list_addresses() == [own], 10, "only the host's own address")
