"""Traefik, etcd, Redis Sentinel, PostgreSQL, Prometheus and Alertmanager on three Docker hosts."""

import operator

import pytest

from netns.fixtures.attaching import Site
from netns.fixtures.tools import wait_until_equal
from netns.fixtures.wiki import (
    deploy_wiki,
    find_skip_reason,
    lose_power,
    request_page,
    wait_until_healthy,
)
from support.matrix import deep_only
from support.troubles import list_own_troubles

pytestmark = [
    deep_only,
    pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason()),
    pytest.mark.timeout(1800),
]


@pytest.fixture(scope="module")
def wiki(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("w"), 4) as site:
        deployed = deploy_wiki(site)
        wait_until_healthy(deployed)
        yield deployed


def test_restarted_database_serves_all_hosts_at_its_former_address(wiki):
    host = wiki.hosts[0]
    address = host.get_address("db")
    host.compose("restart db")
    assert host.get_address("db") == address
    wait_until_healthy(wiki)


def test_application_survives_the_power_loss_of_the_redis_master(wiki):
    def list_troubles():
        return [row for host in wiki.hosts for row in list_own_troubles(host.call_api("report"))]

    before = request_page(wiki, 3)["counts"]
    with lose_power(wiki, 3):
        wait_until_healthy(wiki, (1, 2))
        during = request_page(wiki, 2)["counts"]
    wait_until_healthy(wiki)
    after = request_page(wiki, 3)["counts"]
    assert all(map(operator.lt, before + during, during + after)), "a store has lost its counter"
    wait_until_equal(list_troubles, [], 120, "the troubles")
