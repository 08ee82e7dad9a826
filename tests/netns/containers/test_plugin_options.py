"""The settings of CNI and podman networks take effect in the container, or cause a warning."""

import json

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.plugin_networks import cni, netavark
from netns.fixtures.routing import PUBLISHED, call
from netns.fixtures.tools import devices, get_mtu

ALIASES = [f"alias-number-{n}" for n in range(64)]
TOO_LONG = "x" * 64


@pytest.fixture(scope="module")
def lab(tmp_path_factory, podman_socket):
    with Site(tmp_path_factory.mktemp("o")) as site:
        yield site, site.host(1, *AUTO)


def find_route(box, address):
    [route] = json.loads(box.run("ip", "-json", "route", "get", address).stdout or "[{}]")
    return route.get("gateway")


def test_conflist_of_another_plugin_takes_effect(lab):
    site, host = lab
    routes = [{"dst": "0.0.0.0/0"}, {"dst": "172.30.0.0/16", "gw": "10.33.7.9"}]
    ipam = {"type": "host-local", "subnet": "10.33.7.0/24", "routes": routes}
    config = {"ipam": ipam, "mtu": 1300, "ipMasq": True, "dns": {"search": ["shop.test"]}}
    result, warnings = cni(host, box := site.box(), **config)
    assert (warnings, box.address.rpartition(".")[0], len(box.addresses)) == ("", "10.33.7", 2)
    assert get_mtu(box, "eth0") == result["interfaces"][-1]["mtu"] == 1300
    assert find_route(box, "172.30.0.1") == "10.33.7.9"
    assert result["routes"] == [{"dst": "0.0.0.0/0", "gw": host.address()}, routes[1]]
    assert result["dns"]["search"] == ["mesh.internal", "shop.test"]
    assert cni(host, box, **config) == (result, "")
    assert box.reaches(Underlay.ipv4(3))


def test_settings_that_cannot_take_effect_are_named_and_the_container_still_starts(lab):
    site, host = lab
    ipam = {"subnet": "10.88.0.0/16", "routes": [{"dst": "172.30.0.0/16", "gw": "10.88.0.1"}]}
    _, warnings = cni(host, box := site.box(), ipam=ipam, mtu=1500, subnets=[])
    for name in ("10.88.0.0/16", "172.30.0.0/16", "mtu 1500", "subnets"):
        assert name in warnings
    assert (get_mtu(box, "eth0"), box.reaches(Underlay.ipv4(3))) == (1376, True)


def test_without_ip_masq_a_container_keeps_its_source_address_and_its_published_ports(site):
    exposed, other = site.underlay.hosts[1:]
    host = site.host(1, *AUTO, "--expose-to", f"{Underlay.ipv4(2)}/32")
    config = {
        "args": {"cni": {"ips": ["10.32.9.9/12"]}},
        "runtimeConfig": {"portMappings": [{"hostPort": 8080, "containerPort": 80}]},
    }
    assert cni(host, box := site.box(), ipMasq=False, **config)[1] == ""
    exposed.ip(f"route add 10.32.0.0/12 via {Underlay.ipv4(1)}")
    assert call(box, exposed, Underlay.ipv4(2)) == box.address == "10.32.9.9"
    assert call(other, box, box.address, 80, via=PUBLISHED) == Underlay.ipv4(3)


# libcni encodes an empty list as null, and `cnitool gc` omits the key.
@pytest.mark.parametrize("valid", [{}, {"cni.dev/valid-attachments": None}])
def test_gc_without_a_list_removes_all_attachments_of_its_network(lab, valid):
    site, host = lab
    cni(host, kept := site.box())
    cni(host, stale := site.box(), name="old")
    cni(host, stale, "GC", name="old", **valid)
    assert (devices(stale), devices(kept)) == ({"lo"}, {"lo", "eth0"})


def test_podman_network_settings_take_effect_in_both_families(lab):
    site, host = lab
    netavark(host, router := site.box(), {})
    gateway4, gateway6 = (each.partition("/")[0] for each in router.addresses)
    network = {
        "subnets": [{"subnet": "10.33.8.0/24", "gateway": "10.33.8.1"}],  # podman adds the gateway.
        "ipv6_enabled": True,
        "options": {"mtu": "1300", "no_default_route": "true", "dns": "false"},
        "routes": [
            {"destination": "172.30.0.0/16", "gateway": gateway4},
            {"destination": "2001:db8:7::/64", "gateway": gateway6, "metric": 7},
        ],
    }
    result, warnings = netavark(host, box := site.box(), network)
    assert (warnings, result["dns_server_ips"], get_mtu(box, "eth0")) == ("", [], 1300)
    destinations = ("172.30.0.1", "2001:db8:7::1", Underlay.ipv4(3))
    assert [find_route(box, each) for each in destinations] == [gateway4, gateway6, None]


def test_netavark_warns_of_unpublished_ports_unknown_options_and_a_second_network(lab):
    site, host = lab
    box, ports = site.box(), [{"host_port": 8080, "container_port": 80}]
    box.ip(
        "link add lan up type veth", "addr add 10.88.0.2/16 dev lan", "route add default dev lan"
    )
    _, warnings = netavark(host, box, {"options": {"vlan": "7"}}, port_mappings=ports)
    for name in ("vlan", "not published", "--no-hosts"):
        assert name in warnings


def test_compose_project_is_known_without_the_podman_api(lab):
    site, host = lab
    netavark(host, box := site.box(), {}, ["db"], container_name="blog_db_1")
    assert host.get_endpoints()[box.address]["project"] == "blog"


def test_plugins_publish_scope_and_64_aliases_and_report_the_unservable_one(lab):
    site, host = lab
    first, second, aliases = site.box(), site.box(), [*ALIASES, TOO_LONG]
    config = {
        "runtimeConfig": {"aliases": aliases},
        "args": {"cni": {"labels": [{"key": "com.docker.compose.project", "value": "blog"}]}},
    }
    assert TOO_LONG in cni(host, first, **config)[1]
    assert TOO_LONG in netavark(host, second, {}, aliases)[1]
    rows = [host.get_endpoints()[box.address] for box in (first, second)]
    assert [row["names"][1:] for row in rows] == [ALIASES, ALIASES]
    assert [(row["network"], row["project"]) for row in rows] == [("shop", "blog"), ("shop", "")]
    assert rows[1]["hostname"] == f"db{second.pid:010}"
