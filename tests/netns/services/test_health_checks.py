"""The node checks a backend that has only IPv6, and one in a subnet without a host address."""

import pytest

from netns.fixtures.policies import attach_labelled, post_policy, wait_in_force
from netns.fixtures.services import TIMEOUT_S, Backend
from netns.fixtures.tools import wait_until

LABELS = {"meshnet.service.ports": "80:8080", "meshnet.service.check": "http:/health"}


@pytest.mark.parametrize(
    ("range_", "addresses"), [("fd00:32::/64", ()), ("10.32.0.0/12", ("10.40.1.0/24",))]
)
def test_isolated_backend_becomes_ready_when_its_check_passes(site, range_, addresses):
    host = site.host(1, "--address", "auto", "--ipalloc-range", range_)
    box = attach_labelled(host, site.box(), *addresses, name="web", **LABELS)
    post_policy(host, '[web]\nselect = "name=web"\naccept = []\nconnect = []')
    wait_in_force([host])

    def find(state, reason=""):
        if not host.call_api("GET", "services")["services"]:
            return False
        rows = host.call_api("GET", "services/show", name="web")["containers"]
        return any(row["state"] == state and reason in row["reason"] for row in rows)

    backend = Backend(box, "web")
    backend.is_healthy = False
    with backend:
        wait_until(lambda: find("starting", "503"), TIMEOUT_S, "a failing check")
        backend.is_healthy = True
        wait_until(lambda: find("ready"), TIMEOUT_S, "a passing check")
