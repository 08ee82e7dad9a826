"""A restarted node keeps what the balancer's rules need, even if the feature starts slowly."""

from netns.fixtures.balancing import create_service, open_stream, start_backend, start_hosts
from netns.fixtures.policies import attach_labelled
from netns.fixtures.services import TIMEOUT_S, query_stream, query_tcp
from netns.fixtures.tools import wait_until

SLOW_START = """
import asyncio
from pathlib import Path
from meshnet.feature import Feature
from meshnet.features.services.library import Services
from meshnet.node import feature_supervisor

enter, gate = Services.__aenter__, Path({gate!r})

async def enter_slowly(self):
    while gate.exists():
        await asyncio.sleep(0.02)
    return await enter(self)

Services.__aenter__ = enter_slowly
if gate.exists():
    feature_supervisor.START_TIMEOUT_S = feature_supervisor.READY_TIMEOUT_S = 0.5
FEATURE = Feature("slow_start")
"""


def test_connections_outlast_a_start_in_which_the_firewall_overtakes_the_services(site, tmp_path):
    gate, feature = tmp_path / "gate", tmp_path / "slow_start.py"
    feature.write_text(SLOW_START.format(gate=str(gate)))
    [host] = start_hosts(site, 1, "user", "--feature", str(feature))
    client = attach_labelled(host, site.box())
    start_backend(site, host, site.box(), "web", app="web")
    vip, _ = create_service([host], "web", "app=web")
    tcp = site.enter_context(open_stream(client, vip)[0])

    host.stop()
    gate.touch()
    host.start()
    wait_until(lambda: "firewall" in host.report(), TIMEOUT_S, "the firewall")
    attach_labelled(host, site.box())  # This applies the firewall's rules.
    assert "services" not in host.report()
    assert query_stream(tcp).name == "web"

    gate.unlink()
    wait_until(lambda: "services" in host.report(), TIMEOUT_S, "the services")
    host.call_api("POST", "services/create", name="other", ports=["80"])
    assert query_stream(tcp).name == query_tcp(client, vip).name == "web"
