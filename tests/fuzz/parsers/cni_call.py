"""Any CNI invocation parses or fails with a one-line error and a code from the specification.

The plan holds the values of the environment variables, followed by standard input.
"""

import json
from collections.abc import Callable, Iterator

from fuzz.plan import Plan, pack_sized
from meshnet.containers.plugin_common import AttachResult
from meshnet.features.cni import protocol as cni
from meshnet.features.cni.options import NetworkOptions
from meshnet.features.endpoints import Entry
from meshnet.features.endpoints.entry import pack_entry

COVERS = ("meshnet.features.cni.protocol", "meshnet.features.cni.options")

_VARIABLES = {
    "CNI_COMMAND": "ADD",
    "CNI_CONTAINERID": "f" * 64,
    "CNI_NETNS": "/run/netns/web",
    "CNI_IFNAME": "eth0",
    "CNI_ARGS": "",
}
_CODES = (
    cni.INCOMPATIBLE_VERSION,
    cni.INVALID_ENVIRONMENT,
    cni.DECODING_FAILURE,
    cni.INVALID_CONFIG,
)
_ATTACHED = AttachResult(
    {
        "addresses": ["10.32.0.7/12", "fd00::7/64"],
        "route": {"gateway": "10.32.0.1", "source": "10.32.0.7"},
        "mtu": 1376,
        "name_server": "10.32.0.1",
        "domain": "mesh.internal",
        "warnings": [],
    },
    "meshbr0",
    ("02:00:00:00:00:01", "02:00:00:00:00:02", "02:00:00:00:00:03"),
)


def check(data: bytes) -> None:
    plan = Plan(data)
    variables = {name: plan.read_sized().decode(errors="surrogateescape") for name in _VARIABLES}
    _allow_cni_error(
        lambda: _check_invocation(cni.parse_call(variables, cni.parse_config(plan.read_rest())))
    )


def _allow_cni_error(read: Callable[..., object], *args: object) -> None:
    try:
        read(*args)
    except cni.CniError as error:
        assert error.code in _CODES
        assert len(str(error).splitlines()) == 1, f"not one line: {error}"


def _check_invocation(call: cni.Invocation) -> None:
    assert call.version in cni.VERSIONS
    assert "/" not in call.network
    if call.command in ("ADD", "DEL", "CHECK"):
        assert "/" not in call.container + call.interface
        assert 0 < len(call.interface.encode()) < 16
    for read in (_read_options, cni.get_names, cni.get_added_addresses, cni.get_other_addresses):
        # Joining asserts that the items are strings.
        _allow_cni_error(lambda read: "".join(read(call)), read)
    # No label may make an ADD fail.
    pack_entry(Entry("web", labels=tuple(cni.get_labels(call).items())))
    for read in (
        cni.is_pod_network,
        cni.get_mac,
        cni.get_hostname,
        cni.get_port_mappings,
        cni.get_valid_attachments,
        _check_result,
    ):
        _allow_cni_error(read, call)
    _allow_cni_error(cni.is_disabled, call, "multicastRoute")


def _read_options(call: cni.Invocation) -> list[str]:
    options = NetworkOptions(call)
    assert all(len(each.splitlines()) == 1 for each in options.warnings)
    return options.addresses + options.pools


def _check_result(call: cni.Invocation) -> None:
    """Assert that CHECK finds the assigned addresses in the result of ADD."""
    result = json.loads(json.dumps(cni.build_result(call, "vethm0", _ATTACHED)))
    found = cni.get_added_addresses(call.replaced(config={"prevResult": result}))
    assert not call.namespace or found[-2:] == _ATTACHED.config["addresses"]


def _build_invocation(config: dict[str, object] | bytes, **variables: str) -> bytes:
    if isinstance(config, dict):
        config = json.dumps({"cniVersion": "1.1.0", "name": "mesh"} | config).encode()
    return (
        b"".join(pack_sized(value.encode()) for value in (_VARIABLES | variables).values()) + config
    )


def seeds() -> Iterator[bytes]:
    previous_result = {
        "interfaces": [{"name": "eth0", "sandbox": "/run/netns/web"}],
        "ips": [{"address": "10.88.0.2/16", "interface": 0}],
        "dns": {"nameservers": ["192.0.2.53"]},
    }
    runtime_config = {
        "ips": ["10.32.0.7/12"],
        "mac": "02:00:00:00:00:03",
        "bandwidth": {"IngressRate": 10**6, "IngressBurst": 2**32 - 1},
        "aliases": {"mesh": ["www", "f" * 12]},
        "dns": {"Servers": ["192.0.2.53"], "Searches": ["svc"]},
        "portMappings": [{"HostPort": 8080, "ContainerPort": 80, "Protocol": "TCP"}, {}],
    }
    ipam = {
        "type": "dhcp",
        "subnet": "10.33.5.0/24",
        "ranges": [[{"subnet": "10.33.6.0/24", "gateway": "10.33.6.1"}, {}]],
        "addresses": [{"address": "10.33.5.7/24"}],
        "routes": [{"dst": "172.30.0.0/16", "gw": "10.33.5.9"}, "default"],
    }
    valid = [{"containerID": "web", "ifname": "eth0"}]
    for config in (
        *({"cniVersion": version} for version in ("0.2.0", *cni.VERSIONS)),
        {"runtimeConfig": runtime_config},
        {"prevResult": previous_result, "subnet": "10.33.5.0/24"},
        {"runtimeConfig": {"ips": [7], "portMappings": "80"}},
        {"args": {"cni": {"labels": [{"key": "app", "value": "shop"}, {"key": 7}, "tier"]}}},
        {"runtimeConfig": {"bandwidth": {"egressRate": -1}}},
        {"multicastRoute": False},
        {"kubernetes": True, "runtimeConfig": runtime_config},
        {"ipam": ipam, "ipMasq": False, "mtu": "1300", "dns": {"search": ["svc"], "domain": "svc"}},
        {"ipam": ipam, "ipMasq": 0, "subnet": "10.33.5.0/24", "runtimeConfig": {"aliases": ["db"]}},
        {"name": "a/b"},
        *(b"[", b"[]", b"\xff", b"[" * 100_000),
    ):
        yield _build_invocation(config)
    yield _build_invocation(
        {"cni.dev/valid-attachments": valid}, CNI_COMMAND="GC", CNI_CONTAINERID=""
    )
    yield _build_invocation(
        {}, CNI_ARGS="K8S_POD_NAME=web;K8S_POD_NAMESPACE=shop;IP=10.32.0.7,fd00::7"
    )
    yield _build_invocation({}, CNI_ARGS="IgnoreUnknown=1;K8S_POD_NAME=web;MAC=02:00:00:00:00:03")
    yield _build_invocation({}, CNI_COMMAND="DEL", CNI_CONTAINERID="default-web", CNI_NETNS="")
    yield _build_invocation({}, CNI_COMMAND="JUMP")
    yield _build_invocation({}, CNI_NETNS="")
    yield _build_invocation({"cniVersion": "1.1.0"}, CNI_COMMAND="GC")
    yield _build_invocation({}, CNI_IFNAME="a/b")
