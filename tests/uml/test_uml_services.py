"""Services on the guest's kernel, which has no nftables inet family."""

import subprocess

from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.policies import attach_labelled
from netns.fixtures.services import TIMEOUT_S
from netns.fixtures.tools import wait_until


def test_dns_gives_the_backends_on_a_kernel_that_cannot_balance(tmp_path):
    with Site(tmp_path, hosts=1) as site:
        # The module would filter the bridges of all later tests in this guest.
        site.callback(subprocess.run, ["modprobe", "-r", "br_netfilter"], check=True)
        host = site.host(1, *AUTO, "--fastpath", "off")
        backend = attach_labelled(host, site.box(), app="web")
        host.call_api("POST", "services/create", name="web", ports=["80"], select=["app=web"])
        assert "CONFIG_NF_TABLES_INET" in host.trouble("services-not-balanced")["advice"]

        def resolves_to_backend():
            return backend.address in host.run_cli("dns", "lookup", "web").stdout

        wait_until(resolves_to_backend, TIMEOUT_S, "the backend's address")
