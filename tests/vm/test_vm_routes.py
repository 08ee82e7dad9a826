"""A host and a container reach a LAN through a gateway on the encrypted fast path."""

import re

from meshnet.wire.fast_path import ESP_CIPHER_NAME
from netns.fixtures.attaching import Site
from netns.fixtures.office import (
    ACCEPT,
    Lan,
    add_routes,
    assert_bulk_echo,
    start_gateway,
    start_host,
    wait_for_gateway,
)
from netns.fixtures.tools import wait_until
from support.matrix import deep_only

BULK_BYTES = 10_000_000


@deep_only
def test_routed_traffic_uses_esp(kernel, tmp_path):
    with Site(tmp_path, 2) as site:
        gateway, client = start_gateway(site, Lan(site), 1), start_host(site, 2, *ACCEPT)

        def has_esp():
            rows = [row for host in (gateway, client) for row in host.report()["connections"]]
            return [(r["path"], r["cipher"]) for r in rows] == [("fastpath", ESP_CIPHER_NAME)] * 2

        def count_user_space_bytes():
            output = client.namespace.run("ip", "-s", "-json", "link", "show", "mesh0").stdout
            counts = re.findall(r'"bytes":(\d+)', output)
            assert counts
            return sum(map(int, counts))

        wait_until(has_esp, 120, "ESP")
        add_routes(client, 1)
        for end in (client.namespace, client.attach(site.box())):
            wait_for_gateway(end, 1)
            before = count_user_space_bytes()
            assert_bulk_echo(end, BULK_BYTES)
            assert count_user_space_bytes() - before < BULK_BYTES / 10
        assert has_esp()
