"""The node's environment in the add-on's pod: its defaults, and Weave Net's variables."""

from ipaddress import ip_interface, ip_network

import pytest

from meshnet.errors import ConfigError
from meshnet.features import dns, fastpath, ipam, kubernetes, metrics, status
from meshnet.node.pod.environment import build_environment
from meshnet.settings import core


def build(*arguments, **variables):
    return build_environment(arguments, {"MESHNET_KUBERNETES_NODE": "n1", **variables})


def test_the_defaults_take_no_dns_port_and_keep_the_report_on_loopback():
    config = build().config
    assert config.settings[dns.NO_DNS]
    assert config.settings[status.ADDRESS] == ("127.0.0.1", 6784)
    assert config.settings[metrics.ADDRESS] == ("", 6782)
    assert (config.mesh.nickname, config.has_address_of_mesh) == ("n1", True)


@pytest.mark.parametrize("variables", [{"MESHNET_NO_DNS": "0"}, {"MESHNET_DNS_LISTEN": ":5353"}])
def test_any_dns_setting_enables_the_dns_server(variables):
    assert not build(**variables).config.settings[dns.NO_DNS]


def test_the_defaults_override_no_source(tmp_path):
    (tmp_path / "node.toml").write_text('nickname = "mine"\n')
    config = build("--metrics=", MESHNET_CONFIG=str(tmp_path / "node.toml")).config
    assert (config.mesh.nickname, config.settings[metrics.ADDRESS]) == ("mine", None)


@pytest.mark.parametrize(
    ("name", "text", "setting", "value"),
    [
        ("CONN_LIMIT", "100", core.CONN_LIMIT, 100),
        ("CONN_LIMIT", "0", core.CONN_LIMIT, 65535),
        ("EXPECT_NPC", "0\n", kubernetes.NO_NETWORK_POLICY, True),
        ("EXPECT_NPC", "1", kubernetes.NO_NETWORK_POLICY, False),
        ("IPALLOC_RANGE", "10.40.0.0/16\r\n", ipam.RANGE, ip_network("10.40.0.0/16")),
        ("KUBE_PEERS", "192.0.2.1 192.0.2.2", core.PEERS, ("192.0.2.1", "192.0.2.2")),
        ("WEAVE_EXPOSE_IP", "ip:10.32.0.9/12", core.ADDRESS, (ip_interface("10.32.0.9/12"),)),
        ("WEAVE_EXPOSE_IP", "net:default", core.ADDRESS, ("auto",)),
        ("WEAVE_METRICS_ADDR", "127.0.0.1:7000", metrics.ADDRESS, ("127.0.0.1", 7000)),
        ("WEAVE_MTU", "8916", core.MTU, 8916),
        ("WEAVE_MTU", "", core.MTU, core.MTU.default),
        ("WEAVE_NO_FASTDP", "true", fastpath.FASTPATH, "off"),
        ("WEAVE_PASSWORD", "correct horse, battery", core.PASSWORD, ("correct horse, battery",)),
        ("WEAVE_STATUS_ADDR", "0.0.0.0:6782", status.ADDRESS, ("0.0.0.0", 6782)),
        ("WEAVE_STATUS_ADDR", "0.0.0.0:6782", metrics.ADDRESS, ("0.0.0.0", 6782)),
    ],
)
def test_weave_variables_work(name, text, setting, value):
    environment = build(**{name: text})
    assert environment.config.settings[setting] == value
    assert environment.obsolete == {}


def test_the_other_weave_variables_are_named():
    names = {"CHECKPOINT_DISABLE", "HAIRPIN_MODE", "IPALLOC_INIT"}
    names |= {"IPTABLES_BACKEND", "NO_MASQ_LOCAL", "EXTRA_ARGS"}
    assert build(**dict.fromkeys(names, "1")).obsolete.keys() == names


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("CONN_LIMIT", "-1"),
        ("CONN_LIMIT", "many"),
        ("IPALLOC_RANGE", "10.32.0.1/12"),
        ("KUBE_PEERS", "https://a"),
        ("WEAVE_EXPOSE_IP", "10.32.0.9"),
        ("WEAVE_METRICS_ADDR", "localhost"),
        ("WEAVE_MTU", "12"),
        ("WEAVE_MTU", "1\n2"),
    ],
)
def test_an_invalid_value_names_the_weave_variable(name, text):
    with pytest.raises(ConfigError, match=f"^{name}[=:]") as caught:
        build(**{name: text})
    assert "MESHNET_" not in str(caught.value)


def test_only_different_values_conflict():
    assert build(WEAVE_MTU="1300", MESHNET_MTU="1300").config.mesh.mtu == 1300
    with pytest.raises(ConfigError, match=r"WEAVE_MTU.*MESHNET_MTU"):
        build(WEAVE_MTU="1300", MESHNET_MTU="1400")
    with pytest.raises(ConfigError, match=r"WEAVE_MTU.*--mtu"):
        build("--mtu=1400", WEAVE_MTU="1300")


@pytest.mark.parametrize("rival", ["MESHNET_PASSWORD", "MESHNET_KEY_FILE"])
def test_conflicting_secrets_are_not_shown(rival):
    with pytest.raises(ConfigError, match=f"WEAVE_PASSWORD.*{rival}") as caught:
        build(WEAVE_PASSWORD="first-hidden", **{rival: "second-hidden"})
    assert "hidden" not in str(caught.value)
