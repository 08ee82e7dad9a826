"""Input validation in the CNI and netavark plugins, and the files that install them."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from meshnet.containers.labels import POD_NAME, POD_NAMESPACE, POD_UID
from meshnet.features.cni.protocol import (
    CniError,
    get_labels,
    get_names,
    get_port_mappings,
    parse_call,
    parse_config,
)
from meshnet.linux.firewall.port_mappings import PortMapping, check_mappings
from netns.fixtures.tools import meshnet

CONFIG = {"cniVersion": "1.1.0", "name": "mesh"}
ADD = {"CNI_COMMAND": "ADD", "CNI_CONTAINERID": "f" * 64, "CNI_NETNS": "/", "CNI_IFNAME": "eth0"}


def run(program, stdin, *words, **variables):
    command = [
        Path(sys.executable).with_name(str(program)) if isinstance(program, str) else program,
        *words,
    ]
    done = subprocess.run(
        command, input=stdin, capture_output=True, text=True, env=variables, check=False
    )
    assert done.stderr == ""
    return done.returncode, json.loads(done.stdout)


@pytest.mark.parametrize(
    ("variables", "config", "code"),
    [
        ({}, {"cniVersion": "0.2.0"}, 1),
        ({}, {"cniVersion": "2.0.0"}, 1),
        ({"CNI_COMMAND": "CHECK"}, {"cniVersion": "0.3.1"}, 1),
        ({"CNI_COMMAND": "GC"}, {"cniVersion": "1.0.0"}, 1),
        ({"CNI_COMMAND": "JUMP"}, {}, 4),
        ({"CNI_NETNS": ""}, {}, 4),
        ({"CNI_CONTAINERID": "../x"}, {}, 4),
        ({"CNI_IFNAME": "e" * 16}, {}, 4),
        ({"CNI_IFNAME": "a/b"}, {}, 4),
        ({}, {"name": ""}, 7),
        ({}, {"api": 5}, 7),
    ],
)
def test_invalid_call_has_the_error_code_of_the_cni_specification(variables, config, code):
    with pytest.raises(CniError) as caught:
        parse_call(ADD | variables, CONFIG | config)
    assert caught.value.code == code


def test_a_configuration_may_have_a_byte_order_mark():
    assert parse_config(b"\xef\xbb\xbf{}\r\n") == {}


@pytest.mark.parametrize(
    ("stdin", "command", "code"),
    [
        ("[", "ADD", 6),
        ("[]", "DEL", 6),
        (json.dumps(CONFIG), "CHECK", 7),
        (json.dumps(CONFIG | {"cni.dev/valid-attachments": 7}), "GC", 7),
    ],
)
def test_error_is_json_with_a_nonzero_exit_status(stdin, command, code):
    status, error = run("meshnet-cni", stdin, **ADD | {"CNI_COMMAND": command})
    assert (status, error["code"], error["cniVersion"]) == (1, code, "1.1.0")


@pytest.mark.parametrize(
    ("variables", "names"),
    [
        ({}, []),
        ({"CNI_CONTAINERID": "default-web"}, ["web"]),
        ({"CNI_ARGS": "K8S_POD_NAME=web;K8S_POD_NAMESPACE=web"}, ["web"]),
        ({"CNI_ARGS": "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web"}, ["web.shop"]),
        ({"CNI_ARGS": "K8S_POD_NAMESPACE=default;K8S_POD_NAME=web"}, ["web", "web.default"]),
    ],
)
def test_names_follow_each_runtimes_convention(variables, names):
    config = CONFIG | {"runtimeConfig": {"aliases": {"mesh": ["www"], "other": ["no"]}}}
    assert get_names(parse_call(ADD | variables, config)) == [*names, "www"]


def test_short_container_id_is_excluded_from_the_aliases():
    container = "db" + "0" * 62
    config = CONFIG | {"runtimeConfig": {"aliases": {"mesh": ["db", container[:12]]}}}
    assert get_names(parse_call(ADD | {"CNI_CONTAINERID": container}, config)) == ["db"]


@pytest.mark.parametrize(
    ("arguments", "labels"),
    [
        ("", {}),
        ("K8S_POD_NAME=web;K8S_POD_NAMESPACE=shop", {POD_NAME: "web", POD_NAMESPACE: "shop"}),
        (
            "K8S_POD_NAME=a;K8S_POD_NAMESPACE=a;K8S_POD_UID=1",
            {POD_NAME: "a", POD_NAMESPACE: "a", POD_UID: "1"},
        ),
        ("K8S_POD_NAME=a;K8S_POD_NAMESPACE=a", {}),  # podman passes this for every container.
        ("K8S_POD_NAME=a", {}),  # podman 4.3 passes this.
    ],
)
def test_labels_come_from_args_and_from_the_pod(arguments, labels):
    malformed = [
        "tier",
        {"key": "n", "value": 7},
        {"value": "x"},
        {"key": "a\nb"},
        {"key": "\ud800"},
    ]
    config = CONFIG | {"args": {"cni": {"labels": [*malformed, {"key": "app", "value": "shop"}]}}}
    assert get_labels(parse_call(ADD | {"CNI_ARGS": arguments}, config)) == labels | {"app": "shop"}


@pytest.mark.parametrize("args", [7, {"cni": []}, {"cni": {"labels": {"app": "shop"}}}])
def test_args_of_an_unexpected_shape_are_ignored(args):
    assert get_labels(parse_call(ADD, CONFIG | {"args": args})) == {}


def test_ports_are_read_in_both_spellings():
    mappings = [
        {"hostPort": 8080, "containerPort": 80, "protocol": "tcp"},
        {"HostPort": 8080, "ContainerPort": 80, "Protocol": "TCP", "HostIP": ""},
        {"HostPort": 0, "ContainerPort": 81},
    ]
    call = parse_call(ADD, CONFIG | {"runtimeConfig": {"portMappings": mappings}})
    assert [PortMapping(**each) for each in get_port_mappings(call)] == [
        PortMapping("tcp", "", 8080, 80)
    ] * 2


@pytest.mark.parametrize(
    "fields",
    [("", 0, 80), ("", 65535, 80, 2), ("::1", 80, 80), ("x; flush", 80, 80), ("", 2000, 1, 1025)],
)
def test_invalid_port_mapping_is_rejected(fields):
    with pytest.raises(ValueError):
        check_mappings([PortMapping("tcp", *fields)])


def test_limit_of_1024_ports_counts_an_identity_range_as_one():
    shifted, same = (
        PortMapping("tcp", "", 2000, 1, 1023),
        PortMapping("udp", "", 5000, 5000, 60_000),
    )
    check_mappings([shifted, same])
    with pytest.raises(ValueError, match="1024 ports"):
        check_mappings([shifted, same, PortMapping("tcp", "", 80, 80)])


@pytest.mark.slow
def test_cni_install_reports_precedence_and_uninstall_keeps_foreign_files(tmp_path):
    directories = ("--bin-dir", tmp_path / "bin", "--conf-dir", tmp_path)
    (theirs := tmp_path / "05-theirs.conf").write_text("{}")
    installed = meshnet(
        "cni", "install", *directories, "--subnet", "10.33.0.0/24", "--api", tmp_path / "api"
    )
    assert f"by name: {theirs}\n" in installed.stdout
    assert "not meshnet's" in installed.stdout
    network = json.loads((tmp_path / "10-meshnet.conflist").read_text())
    [plugin] = network["plugins"]
    assert (network["cniVersion"], network["cniVersions"][-1]) == ("1.0.0", "1.1.0")
    assert (plugin["subnet"], plugin["api"]) == ("10.33.0.0/24", str(tmp_path / "api"))
    assert plugin["capabilities"].keys() >= {"ips", "mac", "dns", "portMappings"}
    _, versions = run(tmp_path / "bin" / plugin["type"], "", CNI_COMMAND="VERSION")
    assert {"0.3.1", "0.4.0", "1.0.0", "1.1.0"} <= set(versions["supportedVersions"])
    meshnet("cni", "install", *directories, "--name", "shop", "--api", tmp_path / "api")
    names = [json.loads(path.read_text())["name"] for path in sorted(tmp_path.glob("*.conflist"))]
    assert names == ["mesh", "shop"]
    meshnet("cni", "uninstall", *directories)
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == [theirs]


@pytest.mark.slow
def test_netavark_network_disables_its_own_ipam_and_dns(tmp_path):
    meshnet("netavark", "install", "--bin-dir", tmp_path, "--api", tmp_path / "api")
    driver, network = tmp_path / "meshnet", {"name": "mesh", "id": "1", "driver": "meshnet"}
    assert run(driver, "", "info")[1]["api_version"] == "1.0.0"
    ours = {"dns_enabled": False, "ipam_options": {"driver": "none"}}
    assert run(driver, json.dumps(network | {"dns_enabled": True}), "create") == (0, network | ours)
    for stdin, expected in (
        (json.dumps(network | {"options": {"vlan": "9"}}), "no option vlan"),
        ("[", "malformed"),
    ):
        status, error = run(driver, stdin, "create")
        assert (status, expected in error["error"]) == (1, True)
