"""A pod reaches a LAN through a subnet route whose gateway is another Node."""

from netns.fixtures import office
from netns.fixtures.attaching import Site
from support.matrix import deep_only


@deep_only
def test_pod_reaches_a_lan_behind_another_node(add_on, pods, tmp_path):
    # The cluster's default route leads to other machines in the LAN's IPv4 prefix.
    versions, node = add_on.cluster.families, add_on.cluster.host("n2")
    prefixes = [office.SERVER[version] for version in versions]
    add_on.use_options("=".join(office.ACCEPT), "=".join(office.FORWARD))
    with Site(tmp_path, 1) as site:
        lan = office.Lan(site)
        lan.server.ip(
            f"link add port2 type veth peer name office0 netns {node.pid}",
            "link set port2 master lan0 up",
        )
        node.run("ip", "link", "set", "office0", "up")
        for version in versions:
            node.run("ip", "addr", "add", office.get_lan_address(20, version), "dev", "office0")
            node.run("ip", "route", "add", office.SERVER[version], "dev", "office0")
        for prefix in prefixes:
            add_on.meshnet("n1", "route", "add", prefix, "--via", "n2")
        try:
            office.wait_for_gateway(pods["a"], 20, versions)
            for version in versions:
                with office.open_stream(pods["a"], version) as stream:
                    office.assert_echo(stream, 100_000_000)
        finally:
            add_on.meshnet("n1", "route", "rm", *prefixes)
