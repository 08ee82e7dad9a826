"""The process that loads br_netfilter keeps the host's other bridges as they were."""

import pytest

from meshnet.linux.firewall.br_netfilter import SYSCTL_NAMES, choose_sysctl_values

IPV4, IPV6, ARP = SYSCTL_NAMES
RESET = dict.fromkeys(SYSCTL_NAMES, "0")
ENABLED = f"net.bridge.{IPV4} = 1\n"


@pytest.fixture
def choose(tmp_path, monkeypatch):
    """Return a function that chooses the values for a host with these files."""
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))

    def choose(files):
        for name, text in files.items():
            (path := tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
            path.chmod(0o755)
        return choose_sysctl_values(tmp_path)

    return choose


@pytest.mark.parametrize(
    ("files", "changed"),
    [
        ({}, {}),
        ({"etc/sysctl.conf": f"#{ENABLED}; {ENABLED}#*=1\nnet.*=1\nnet.ipv4.ip_forward=1"}, {}),
        ({"etc/sysctl.conf": ENABLED}, {IPV4: "1"}),
        ({"run/sysctl.d/a.conf": f"\ufeff-net/bridge/{IPV6}=1\r\n\r\n"}, {IPV6: "1"}),
        ({"usr/lib/sysctl.d/a.conf": ENABLED, "etc/sysctl.d/a.conf": ""}, {}),
        ({"etc/sysctl.d/a.conf": ENABLED, "lib/sysctl.d/b.conf": f"net.bridge.{IPV4}=0"}, {}),
        ({"etc/sysctl.d/a.conf.disabled": ENABLED}, {}),
        (
            {"etc/sysctl.conf": f"net.bridge.{ARP}=0\n-net.bridge.{IPV6}\nnet.bridge.*-call-*=1"},
            {IPV4: "1"},
        ),
    ],
)
def test_sysctls_are_reset_unless_the_administrator_has_configured_them(choose, files, changed):
    assert choose(files) == RESET | changed


def test_sysctls_are_not_reset_on_a_kubernetes_node(choose):
    assert choose({"var/lib/kubelet/config.yaml": ""}) == {}


@pytest.mark.parametrize(
    ("version", "is_running", "expected"),
    [
        ("20.10.24+dfsg1", False, {}),
        ("27.2.1", False, {}),
        ("20.10.24+dfsg1", True, RESET),
        ("27.3.0", False, RESET),
        ("28.1.1", False, RESET),
    ],
)
def test_defaults_stay_for_a_docker_that_would_load_the_module(
    choose, version, is_running, expected
):
    files = {"bin/dockerd": f"#!/bin/sh\necho 'Docker version {version}, build 1.2'"}
    assert choose(files | ({"run/docker.pid": "1"} if is_running else {})) == expected
