"""A new mesh reaches the encrypted fast path on the underlay MTUs of Hetzner and Google Cloud."""

import pytest

from meshnet.cli.lab.mesh import LabMesh
from meshnet.wire.fast_path import ESP_CIPHER_NAME
from netns.fixtures.tools import get_report, pings, wait_until
from support.matrix import deep_only

# `meshnet install` and the Kubernetes add-on create this bridge by default.
BRIDGE = ("--bridge", "meshbr0")
DROP_ESP = (
    "table ip group { chain in { type filter hook input priority 0; ip protocol 50 drop; }; }"
)
TIMEOUT_S = 120


def get_connection(host):
    [row] = get_report(host)["connections"]
    return row


@deep_only
@pytest.mark.parametrize(("underlay_mtu", "ipv6"), [(1450, False), (1460, False), (1450, True)])
def test_new_mesh_uses_esp_for_full_size_packets(kernel, underlay_mtu, ipv6):
    with LabMesh(2, underlay_mtu=underlay_mtu, ipv6_underlay=ipv6, options=BRIDGE) as mesh:
        mesh.wait_full_mesh(TIMEOUT_S)
        mesh.wait_fast_paths(TIMEOUT_S)
        one, other = mesh.hosts
        full_size = ("-M", "do", "-s", str(get_report(one)["mtu"] - 28))
        wait_until(lambda: pings(one.namespace, other.overlay_ipv4, *full_size), 30, "a reply")
        for host in mesh.hosts:
            row = get_connection(host)
            assert (row["path"], row["cipher"]) == ("fastpath", ESP_CIPHER_NAME)
            assert (row["mtu"], row["address"].startswith("[")) == (underlay_mtu - 111, ipv6)


@deep_only
def test_existing_mesh_is_told_the_mtu_and_then_the_protocol(kernel):
    with LabMesh(2, underlay_mtu=1450, options=(*BRIDGE, "--mtu", "1376")) as mesh:
        mesh.wait_full_mesh(TIMEOUT_S)
        one, other = mesh.hosts

        def list_advice():
            troubles = get_report(one)["troubles"]
            return [each["advice"] for each in troubles if each["id"] == "mtu-too-large"]

        [advice] = wait_until(list_advice, TIMEOUT_S, "the trouble")
        assert "--mtu 1359" in advice

        assert other.namespace.run("nft", DROP_ESP).returncode == 0
        for host in mesh.hosts:
            host.kill_node()
            mesh.start_node(host, "--mtu", "1359")
        mesh.wait_full_mesh(TIMEOUT_S)
        wait_until(lambda: "IP protocol 50" in get_connection(one)["fastpath"], TIMEOUT_S, "ESP")
        assert other.namespace.run("nft", "delete table ip group").returncode == 0
        mesh.wait_fast_paths(TIMEOUT_S)
        assert not list_advice()
