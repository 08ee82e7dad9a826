"""Tests where the pod's bootstrap takes the key and the range from."""

import base64
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshnet.errors import ConfigError
from meshnet.features import load
from meshnet.features.ipam import IPV6_RANGE, RANGE
from meshnet.features.kubernetes import bootstrap
from meshnet.features.kubernetes.membership.snapshot import read_snapshot, write_snapshot
from meshnet.features.kubernetes.pod_layout import FORMER_CLUSTER_FILE
from meshnet.features.kubernetes.policy.marker import read_marker
from meshnet.settings.options import EXIT_USAGE, NodeConfig, parse_options
from meshnet.wire.identity import psk_of_password
from support.kubernetes_api import ApiCall, MockApiServer
from support.kubernetes_hosts import install_add_on, read_secret, write_secret
from support.kubernetes_objects import (
    make_config_map,
    make_namespace,
    make_network_policy,
    make_node,
    make_secret,
)
from support.node_process import environment

KEY = bytes(range(32))
STORED = Path(__file__).parent / "state_of_kubernetes"


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MockApiServer]:
    monkeypatch.setattr(bootstrap, "MAX_BACKOFF_S", 0.01)
    with MockApiServer(tmp_path) as server:
        install_add_on(server)
        yield server


def list_arguments(server: MockApiServer, *options: str) -> list[str]:
    root = server.credentials.parent
    return [*server.node_options("n1"), f"--state-dir={root}", f"--pod-dir={root}/pod", *options]


def prepare(server: MockApiServer, *options: str, **variables: str) -> NodeConfig:
    """Run the bootstrap, and return the configuration with which the node would start."""
    arguments = list_arguments(server, *options)
    return parse_options(arguments, variables | bootstrap.prepare_node(arguments, variables), load)


def persist_snapshot(root: Path) -> None:
    """Copy the snapshot into the state directory, as a running node does."""
    write_snapshot(root, read_snapshot(root / "pod"))


def put_ranges(server: MockApiServer, proxy: str, kubeadm: str) -> None:
    for name, key, text in (
        ("kube-proxy", "config.conf", f"clusterCIDR: '{proxy}'"),
        ("kubeadm-config", "ClusterConfiguration", f"networking:\n  podSubnet: '{kubeadm}'"),
    ):
        server.put(make_config_map(name, "kube-system", {key: text}))


def test_a_new_host_learns_whether_to_expect_policies(
    server: MockApiServer, tmp_path: Path
) -> None:
    prepare(server, "--no-network-policy")
    persist_snapshot(tmp_path)
    assert read_marker(tmp_path) is None
    server.fail(403, resource="networkpolicies", times=2)
    prepare(server)  # Despite its snapshot, it waits for the permission.
    assert read_marker(tmp_path) is False
    server.put(make_network_policy("deny", {}))
    prepare(server)
    server.fail(403, resource="networkpolicies")
    prepare(server)
    assert read_marker(tmp_path) is True


@pytest.mark.slow
def test_the_program_prints_variables_and_no_secret(server: MockApiServer, tmp_path: Path) -> None:
    command = [sys.executable, "-m", bootstrap.__name__, *list_arguments(server)]
    done = subprocess.run(command, capture_output=True, text=True, env=environment(), check=True)
    key = read_secret(server)["key"]
    config = parse_options(command[3:], json.loads(done.stdout), load)
    assert config.mesh.secrets == (base64.b64decode(key),)
    assert str(config.settings[RANGE]) == "10.32.0.0/12"
    assert key.decode() not in done.stdout + done.stderr
    files = [path for path in (tmp_path / "pod").rglob("*") if path.is_file()]
    assert {path.stat().st_mode & 0o777 for path in files} == {0o600}

    failed = subprocess.run([*command, "--mtu=1"], capture_output=True, text=True, check=False)
    assert (failed.returncode, failed.stdout, failed.stderr.count("\n")) == (EXIT_USAGE, "", 1)


def test_the_loser_of_a_race_adopts_the_winners_key(server: MockApiServer) -> None:
    def win_once(call: ApiCall) -> None:
        if call.verb == "update" and not read_secret(server):
            write_secret(server, {"key": base64.b64encode(KEY)})

    server.before_call = win_once
    assert prepare(server).mesh.secrets == (KEY,)


@pytest.mark.slow
def test_a_password_matches_that_of_plain_hosts(server: MockApiServer) -> None:
    write_secret(server, {"password": b"sesame\n"})
    assert prepare(server, "--network=lab").mesh.secrets == (psk_of_password("sesame", "lab"),)


@pytest.mark.slow
def test_a_new_pod_starts_with_the_meshs_password_whatever_its_own(server: MockApiServer) -> None:
    expected = (psk_of_password("first", "lab"),)
    for password in ("first\n", "second", ""):
        assert prepare(server, "--network=lab", MESHNET_PASSWORD=password).mesh.secrets == expected
    assert read_secret(server)["password"] == b"first"


@pytest.mark.parametrize("password", ["two\nlines", "x" * 5000])
def test_a_password_that_the_secret_cannot_hold_is_refused(
    server: MockApiServer, password: str
) -> None:
    with pytest.raises(ConfigError):
        prepare(server, MESHNET_PASSWORD=password)


def test_secrets_that_would_bypass_the_keyring_are_refused(
    server: MockApiServer, tmp_path: Path
) -> None:
    (path := tmp_path / "password").write_text("other")
    with pytest.raises(ConfigError):
        prepare(server, "--password=own")
    with pytest.raises(ConfigError):
        prepare(server, MESHNET_PASSWORD="own", MESHNET_PASSWORD_FILE=str(path))


def test_an_immutable_secret_is_used_but_not_written(server: MockApiServer) -> None:
    secret = make_secret("meshnet", "meshnet", {"key": base64.b64encode(KEY)})
    server.put(secret | {"immutable": True})
    assert prepare(server).mesh.secrets == (KEY,)
    assert not server.find_calls("update", "secrets")


@pytest.mark.parametrize(
    ("options", "proxy", "kubeadm", "expected"),
    [
        (["--ipalloc-range=10.1.0.0/16"], "10.2.0.0/16", "10.3.0.0/16", "10.1.0.0/16"),
        ([], "fd00::/56,10.2.0.0/16", "10.3.0.0/16", "10.2.0.0/16"),
        ([], "", "10.3.0.0/16", "10.3.0.0/16"),
        ([], "fd00::/56", "10.3.0.0/16", "fd00::/56"),
    ],
)
def test_the_precedence_of_ranges(
    server: MockApiServer, options: list[str], proxy: str, kubeadm: str, expected: str
) -> None:
    put_ranges(server, proxy, kubeadm)
    assert str(prepare(server, *options).settings[RANGE]) == expected


@pytest.mark.parametrize(
    ("options", "proxy", "kubeadm", "expected"),
    [
        ([], "10.2.0.0/16", "10.2.0.0/16,fd00::/56", "None"),
        ([], "", "2001:db8::/48,10.2.0.0/16", "2001:db8::/48"),
        ([], "10.2.0.0/16,fd00::/112", "", "fd00::/112"),
        ([], "10.2.0.0/16,fd00::/113", "", "None"),
        ([], "fd00::/56", "", "fd00::/56"),
        (["--ipalloc-range=10.1.0.0/16"], "10.2.0.0/16,fd00::/56", "", "fd00::/56"),
        (["--ipalloc-range=10.1.0.0/16"], "invalid", "", "None"),
        (["--ipalloc-range=fd01::/56"], "fd00::/56", "", "fd01::/56"),
        (["--ipalloc-ipv6-range=fd01::/56"], "10.2.0.0/16,fd00::/56", "", "fd01::/56"),
    ],
)
def test_the_precedence_of_ipv6_ranges(
    server: MockApiServer, options: list[str], proxy: str, kubeadm: str, expected: str
) -> None:
    put_ranges(server, proxy, kubeadm)
    assert str(prepare(server, *options).settings[IPV6_RANGE]) == expected


def test_an_ipv6_range_that_does_not_fit_is_refused(server: MockApiServer) -> None:
    with pytest.raises(ConfigError):
        prepare(server, "--ipalloc-range=10.1.0.0/16", "--ipalloc-ipv6-range=fd00::/113")


@pytest.mark.parametrize("first", ["10.2.0.0/16", "fd00::/56"])
def test_a_host_keeps_its_range_when_the_cluster_becomes_dual_stack(
    server: MockApiServer, tmp_path: Path, first: str
) -> None:
    put_ranges(server, first, "")
    prepare(server)
    persist_snapshot(tmp_path)
    put_ranges(server, "10.2.0.0/16,fd00::/56", "")
    settings = prepare(server).settings
    assert (str(settings[RANGE]), str(settings[IPV6_RANGE])) == (first, "fd00::/56")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("service", "host", "trouble"),
    [
        ("fd01::1", "2001:db8::1", "kubernetes-ipv6-only"),
        ("10.43.0.1", "192.0.2.1", "kubernetes-service-overlap"),  # As on k3s.
        ("10.96.0.1", "10.40.0.5", "kubernetes-host-overlap"),
    ],
)
def test_a_new_host_reports_a_conflicting_default_range_and_waits(
    server: MockApiServer, tmp_path: Path, service: str, host: str, trouble: str
) -> None:
    def publish_range(call: ApiCall) -> None:
        if call.resource == "nodes" and server.list_objects("events"):
            put_ranges(server, "10.2.0.0/16", "")

    metadata = {"name": "kubernetes", "namespace": "default"}
    server.put({"kind": "Service", "metadata": metadata, "spec": {"clusterIP": service}})
    server.put(make_node("n1", host))
    server.before_call = publish_range
    assert str(prepare(server).settings[RANGE]) == "10.2.0.0/16"
    [event] = server.list_objects("events")
    assert trouble in event["message"]

    server.before_call = lambda _: None
    put_ranges(server, "", "")
    assert str(prepare(server, "--ipalloc-range=10.32.0.0/12").settings[RANGE]) == "10.32.0.0/12"
    persist_snapshot(tmp_path)
    assert str(prepare(server).settings[RANGE]) == "10.32.0.0/12", "a restart must not wait"


def put_node_ranges(server: MockApiServer, *cidrs: str) -> None:
    """Assign ranges to another Node, as the controller may not have reached this one yet."""
    server.put(make_node("n1", "192.0.2.1"))
    server.put(make_node("n2", "192.0.2.2") | {"spec": {"podCIDRs": cidrs}})


def test_a_new_mesh_waits_if_the_nodes_ranges_lie_outside_the_default(
    server: MockApiServer,
) -> None:
    def publish_range(call: ApiCall) -> None:
        if call.resource == "nodes" and server.list_objects("events"):
            put_ranges(server, "10.244.0.0/16", "")

    put_node_ranges(server, "fd00::/64", "10.244.1.0/24")
    server.before_call = publish_range
    assert str(prepare(server).settings[RANGE]) == "10.244.0.0/16"
    [event] = server.list_objects("events")
    assert "kubernetes-range-mismatch" in event["message"]


def test_node_ranges_stop_neither_a_default_that_contains_them_nor_a_joining_host(
    server: MockApiServer,
) -> None:
    for cidr in ("10.33.1.0/24", "10.244.1.0/24"):
        put_node_ranges(server, "fd00::/64", cidr)
        assert str(prepare(server).settings[RANGE]) == "10.32.0.0/12"


@pytest.mark.parametrize("status", [403, 429, 500])
def test_an_api_error_is_not_an_absent_range(server: MockApiServer, status: int) -> None:
    put_ranges(server, "10.2.0.0/16", "10.3.0.0/16")
    server.fail(status, "get", "configmaps", times=2)
    assert str(prepare(server).settings[RANGE]) == "10.2.0.0/16"


@pytest.mark.parametrize("value", ["auto", "", "10.2.0.0/16,fd00::/64"])
def test_a_range_that_pods_cannot_use_is_refused(server: MockApiServer, value: str) -> None:
    with pytest.raises(ConfigError):
        prepare(server, f"--ipalloc-range={value}")


@pytest.mark.parametrize("ranges", ["10.2.0.0/16", "10.2.0.0/16,fd00::/56", "fd00::/56"])
def test_a_restart_needs_no_api_server(server: MockApiServer, tmp_path: Path, ranges: str) -> None:
    put_ranges(server, ranges, "")
    first = prepare(server)
    persist_snapshot(tmp_path)
    server.stop()
    assert prepare(server) == first


@pytest.mark.slow
def test_the_formats_of_commit_c45f600d_stay_readable(
    server: MockApiServer, tmp_path: Path
) -> None:
    # That commit wrote both during a paused rotation from the password "old" to KEY.
    expected = (psk_of_password("old", "lab"), KEY)
    fields = {path.name: path.read_bytes() for path in (STORED / "secret").iterdir()}
    write_secret(server, fields)
    assert prepare(server, "--network=lab").mesh.secrets == expected
    assert read_secret(server) == fields
    from_secret = read_snapshot(tmp_path / "pod").keyring

    shutil.copytree(STORED / "state", tmp_path, dirs_exist_ok=True)
    server.stop()
    config = prepare(server, "--network=lab")
    assert (config.mesh.secrets, str(config.settings[RANGE])) == (expected, "10.244.0.0/16")
    snapshot = read_snapshot(tmp_path / "pod")
    assert (snapshot.cluster_uid, snapshot.addresses) == ("cluster-uid", ("192.0.2.1",))
    assert snapshot.keyring == from_secret


def test_the_last_key_is_restored_only_in_its_own_cluster(
    server: MockApiServer, tmp_path: Path
) -> None:
    secrets = prepare(server).mesh.secrets
    persist_snapshot(tmp_path)
    write_secret(server, {})
    assert prepare(server).mesh.secrets == secrets
    write_secret(server, {})
    server.put(make_namespace("kube-system", uid="another"))
    assert prepare(server).mesh.secrets != secrets


def test_a_host_of_a_former_cluster_waits_for_the_api_server_and_tells_the_launcher(
    server: MockApiServer, tmp_path: Path
) -> None:
    notice = tmp_path / "pod" / FORMER_CLUSTER_FILE
    put_ranges(server, "10.2.0.0/16", "")
    prepare(server)
    persist_snapshot(tmp_path)
    authority = server.credentials / "ca.crt"
    authority.write_text(authority.read_text() * 2)
    prepare(server)
    assert not notice.exists(), "a rotation of the CA keeps the cluster"

    put_ranges(server, "10.3.0.0/16", "")
    server.put(make_namespace("kube-system", uid="another"))
    server.fail(500, "get", "namespaces", times=2)
    assert str(prepare(server).settings[RANGE]) == "10.3.0.0/16"
    assert notice.exists()
