"""Root with a container's default privileges learns which container options it needs."""

import json

import pytest

from netns.fixtures.tools import MESHNET, NODE, get_error_line, node_arguments

DROP_CAPABILITIES = ("setpriv", "--bounding-set=-net_admin,-sys_admin", "--inh-caps=-all")
# The limit belongs to the test's own user namespace.
_SETUP = 'mount -t tmpfs none /dev/net; echo 0 >/proc/sys/user/max_user_namespaces; exec "$@"'
CONTAINER = ("unshare", "-rmn", "sh", "-ec", _SETUP, "-", *DROP_CAPABILITIES)


def assert_names_options(text, *capabilities):
    assert "--device /dev/net/tun" in text
    for name in capabilities:
        assert f"CAP_{name}" in text
        assert f"--cap-add {name}" in text
    for wrong in ("as root", "sudo", "CONFIG_TUN", "modprobe tun"):
        assert wrong not in text


@pytest.fixture
def host(site):
    return site.underlay.hosts[0]


@pytest.mark.parametrize(
    ("arguments", "status"), [("lab run --check", 1), ("run --peer 127.0.0.1 true", 125)]
)
def test_a_command_names_all_options_in_one_line(host, arguments, status):
    secret = "MESHNET_PASSWORD=a-long-enough-password"
    result = host.run("env", secret, *CONTAINER, *MESHNET, *arguments.split())
    assert_names_options(get_error_line(result, status), "NET_ADMIN", "SYS_ADMIN")


def test_the_node_names_all_options_in_one_line(host, scratch):
    result = host.run(*CONTAINER, *NODE, *node_arguments(scratch))
    assert_names_options(get_error_line(result, 1), "NET_ADMIN")


@pytest.mark.parametrize("has_userns", [False, True])
def test_check_host_fails_and_does_not_blame_the_kernel(host, has_userns):
    wrapper = [word.replace("echo 0", f"echo {has_userns:d}") for word in CONTAINER]
    result = host.run(*wrapper, *MESHNET, "check-host", "--json")
    report = json.loads(result.stdout)
    assert result.returncode == 1
    assert_names_options(" ".join(report["errors"] + report["warnings"]), "NET_ADMIN")
    assert [row["available"] for row in report["features"] if row["id"] == "tun"] == [None]
    [switch] = [row for row in report["features"] if row["id"] == "openvswitch"]
    assert "CONFIG_" not in switch["advice"]


def test_the_fast_path_names_its_option(host, scratch):
    wrapper = ("setpriv", "--bounding-set=-net_raw", "--inh-caps=-all")
    result = host.run(*wrapper, *NODE, *node_arguments(scratch), "--fastpath", "vxlan")
    assert "--cap-add NET_RAW" in get_error_line(result, 1)


def test_the_lab_replaces_missing_capabilities_with_a_user_namespace(host):
    result = host.run(*DROP_CAPABILITIES, *MESHNET, "lab", "run", "--hosts", "1", "--check")
    assert result.returncode == 0, result.stderr
