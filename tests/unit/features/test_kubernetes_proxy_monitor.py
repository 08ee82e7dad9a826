"""kube-proxy's rules and devices reveal the configurations that break NetworkPolicies."""

from ipaddress import ip_network

import pytest

from meshnet.features.kubernetes import proxy_monitor

PODS = ip_network("10.244.0.0/16")
IPTABLES = "-A KUBE-SVC-X {} -d 10.96.0.1/32 -p tcp -m tcp --dport 443 -j KUBE-MARK-MASQ"
NFTABLES = "ip daddr 10.96.0.1 tcp dport 443 {} jump mark-for-masquerade"
SHARED = "ip daddr @cluster-ips {} meta mark set meta mark | 0x00004000"


@pytest.mark.parametrize(
    ("rule", "is_masqueraded"),
    [
        (IPTABLES.format("! -s 10.244.0.0/16"), False),
        (IPTABLES.format("! -s 10.0.0.0/8"), False),
        (IPTABLES.format("! -i meshbr0"), False),
        (IPTABLES.format("! -s 10.244.0.0/24"), True),
        (IPTABLES.format(""), True),
        (NFTABLES.format("ip saddr != 10.244.0.0/16"), False),
        (NFTABLES.format('iifname != "meshbr0"'), False),
        (NFTABLES.format("ip saddr != 10.1.0.0/16"), True),
        (SHARED.format("ip saddr != 10.244.0.0/16"), False),
        (SHARED.format(""), True),
        ("ip daddr . meta l4proto . th dport vmap @service-ips", False),
    ],
)
def test_masquerading_of_pods_is_a_trouble(rule, is_masqueraded):
    assert (proxy_monitor.check_masquerading(rule, PODS) is not None) == is_masqueraded


@pytest.mark.parametrize(
    ("device", "chains", "expected"),
    [
        ("kube-ipvs0", [], ["kubernetes-proxy-ipvs"]),
        ("kube-ipvs0", ["-N KUBE-SVC-X"], []),
        ("eth0", [], []),
    ],
)
def test_ipvs_is_a_trouble_unless_another_mode_has_rules(monkeypatch, device, chains, expected):
    monkeypatch.setattr(proxy_monitor, "find_link", {device: object()}.get)
    monkeypatch.setattr(proxy_monitor, "_read_chains", lambda _: chains)
    assert [each.id for each in proxy_monitor.find_proxy_troubles([PODS])] == expected
