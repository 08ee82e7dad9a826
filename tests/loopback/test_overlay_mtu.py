"""The choice of a new mesh's overlay MTU, its stored formats, and its agreement in a cluster."""

import json
import shutil
from ipaddress import ip_interface
from pathlib import Path
from types import SimpleNamespace

import pytest
from loopback.test_kubernetes_bootstrap import (  # noqa: F401
    STORED,
    persist_snapshot,
    prepare,
    server,
)

from meshnet.features.kubernetes import bootstrap
from meshnet.linux.addresses import HostAddress
from meshnet.linux.fastpath import underlay_mtu
from meshnet.node.host.overlay_mtu import MtuSelector, read_mtu_record
from meshnet.settings.core import MTU
from meshnet.settings.options import parse_options
from meshnet.store.wipe import lock_for_wipe
from support.kubernetes_hosts import read_secret, write_secret
from support.kubernetes_objects import make_node

STORED_MTU = Path(__file__).parent / "state_with_mtu"


@pytest.fixture
def set_interfaces(monkeypatch):
    """Return a function that replaces the host's interfaces, each an (MTU, address, …) tuple."""

    def set_(**interfaces):
        links, entries = [], []
        for name, (mtu, *addresses) in interfaces.items():
            links.append(SimpleNamespace(name=name, mtu=mtu, is_up=name != "down"))
            cidrs = map(ip_interface, addresses)
            entries += [HostAddress(name, c.ip, c.network.prefixlen, False) for c in cidrs]
        stack = SimpleNamespace(overlay_names={"meshbr0"}, is_inner="docker0".__eq__)
        monkeypatch.setattr(underlay_mtu, "list_links", lambda: links)
        monkeypatch.setattr(underlay_mtu, "host_addresses", lambda: entries)
        monkeypatch.setattr(underlay_mtu, "DeviceStack", lambda *_: stack)

    return set_


PUBLIC = (1500, "192.0.2.1/24", "2001:db8::1/64")
SMALL = (1400, "10.0.0.2/24")


@pytest.mark.parametrize(
    ("interfaces", "hosts", "expected"),
    [
        ({}, [], 1376),
        ({"eth0": PUBLIC}, [], 1376),
        ({"eth0": (9000, "192.0.2.1/24")}, [], 1376),
        ({"eth0": (1460, "10.128.0.2/32", "fe80::1/64")}, [], 1369),
        ({"eth0": (1450, "10.0.0.2/24", "2001:db8::1/64")}, [], 1339),
        ({"eth0": (1380, "10.0.0.2/24", "2001:db8::1/64")}, [], 1289),
        ({"eth0": (1371, "10.0.0.2/24")}, [], 1280),
        ({"eth0": (1370, "10.0.0.2/24")}, [], 1376),
        ({"eth0": PUBLIC, "ens10": (1450, "10.0.0.2/32")}, ["::", "", "203.0.113.9"], 1359),
        ({"eth0": PUBLIC, "ens10": (1450, "10.0.0.2/32")}, ["192.0.2.1"], 1376),
        ({"eth0": (1460, "10.128.0.2/32"), "tailscale0": (1280, "100.64.0.1/32")}, [], 1369),
        ({"eth0": PUBLIC, "docker0": SMALL, "meshbr0": SMALL, "down": SMALL}, [], 1376),
    ],
)
def test_chosen_mtu_fits_the_underlay(set_interfaces, interfaces, hosts, expected):
    set_interfaces(**interfaces)
    assert underlay_mtu.choose_overlay_mtu(hosts) == expected


def select_mtu(state_dir, *options):
    config = parse_options([f"--state-dir={state_dir}", *options], {})
    selector = MtuSelector(config)
    selector.save()
    config = selector.apply(config)
    assert config.settings[MTU] == config.mesh.mtu
    return config.mesh.mtu


def test_stored_mtu_stays_readable_and_yields_to_the_option(tmp_path):
    directory = shutil.copytree(STORED_MTU / "state", tmp_path / "state")
    assert read_mtu_record(directory) == (1359, True)
    assert select_mtu(directory, "--mtu=1376") == 1376
    assert select_mtu(directory) == 1359
    with lock_for_wipe(directory) as state:
        state.wipe()
    assert not directory.exists()


def test_state_of_an_earlier_release_keeps_the_default(tmp_path, set_interfaces):
    set_interfaces(eth0=SMALL)
    directory = shutil.copytree(STORED.with_name("state_with_backups"), tmp_path / "state")
    assert select_mtu(directory) == 1376
    assert select_mtu(tmp_path) == 1309


def test_cluster_keeps_the_mtu_of_its_first_node(server, tmp_path, set_interfaces):  # noqa: F811
    server.put(make_node("n1", "10.0.0.2"))
    set_interfaces(eth0=(1450, "10.0.0.2/24"), tunl0=(1440, "10.244.0.1/32"))
    assert prepare(server).mesh.mtu == 1359

    set_interfaces(eth0=PUBLIC)
    assert prepare(server).mesh.mtu == 1359  # A host without state, as on a new Node.
    assert prepare(server, MESHNET_MTU="1300").mesh.mtu == 1300
    persist_snapshot(tmp_path)
    write_secret(server, {})
    assert prepare(server).mesh.mtu == 1359
    assert json.loads(read_secret(server)["keyring"])["mtu"] == 1359
    server.stop()
    assert prepare(server).mesh.mtu == 1359


def test_node_that_loses_the_race_takes_the_other_mtu(server, monkeypatch):  # noqa: F811
    founded = {path.name: path.read_bytes() for path in (STORED_MTU / "secret").iterdir()}
    execute = server.execute

    def found_first(call):
        if (call.verb, call.resource) == ("update", "secrets"):
            write_secret(server, founded)
        return execute(call)

    monkeypatch.setattr(server, "execute", found_first)
    monkeypatch.setattr(bootstrap, "choose_overlay_mtu", lambda _: 1369)
    assert prepare(server).mesh.mtu == 1359
    assert read_secret(server) == founded


def test_existing_cluster_keeps_the_default(server, set_interfaces):  # noqa: F811
    set_interfaces(eth0=SMALL)
    fields = {path.name: path.read_bytes() for path in (STORED / "secret").iterdir()}
    write_secret(server, fields)
    config = prepare(server, "--network=lab")
    assert (config.has_mtu, config.mesh.mtu) == (True, 1376)
    assert read_secret(server) == fields


def test_cluster_with_outside_peers_adopts_their_mtu(server, set_interfaces):  # noqa: F811
    set_interfaces(eth0=SMALL)
    assert not prepare(server, "192.0.2.7").has_mtu
    assert "mtu" not in json.loads(read_secret(server)["keyring"])
