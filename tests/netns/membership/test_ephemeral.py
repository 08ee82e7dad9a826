"""A running ephemeral host returns from a partition that has outlasted its lease."""

import pytest

from meshnet import generate_recovery_key
from meshnet.cli.lab.partitions import port_name
from netns.fixtures.attaching import AUTO
from netns.fixtures.policies import attach_labelled
from netns.fixtures.tools import wait_until
from support.matrix import deep_only

TIMEOUT_S = 60


@deep_only
@pytest.mark.timeout(300)
@pytest.mark.parametrize("is_locked", [True, False], ids=["locked", "password"])
def test_a_released_host_rejoins_with_its_container(site, is_locked):
    key, token = generate_recovery_key(), site.directory / "token"
    owner, mark = (), ("--ephemeral",)
    if is_locked:
        owner, mark = ("--owner", key.owner), ("--token-file", str(token))
    first = site.host(1, *owner, "--ephemeral-lease", "5s", *AUTO)
    if is_locked:
        first.call_api("POST", "members/lock", recovery_key=key.secret)
        token.touch(0o600)
        token.write_text(
            first.run_json("invite", "--ephemeral", "--uses=unlimited", "--expires=never")["token"]
        )
    web = site.host(2, *mark, *AUTO, target=1)
    client, box = first.attach(site.box()), attach_labelled(web, site.box(), name="box", role="web")
    contested = str(web.attach(site.box()).address)
    former = web.report()["name"]

    def find_box():
        return [row for row in first.call_api("GET", "endpoints") if "box" in row["names"]]

    wait_until(find_box, TIMEOUT_S, "the container's record")
    [before] = find_box()
    site.underlay.hub.ip(f"link set {port_name(2)} down")
    wait_until(lambda: not find_box(), TIMEOUT_S, "the release")
    first.call_api("POST", "ipam/claim", id="winner", address=contested)
    site.underlay.hub.ip(f"link set {port_name(2)} up")
    wait_until(find_box, TIMEOUT_S, "the return")
    client.run("ping", "-c1", f"-w{TIMEOUT_S}", str(box.address))
    assert find_box()[0]["labels"] == before["labels"]
    wait_until(lambda: not (first.troubles() or web.troubles()), TIMEOUT_S, "a healthy mesh")
    claimed = [
        (host, use["id"])
        for host in (first, web)
        for use in host.call_api("GET", "ipam")["uses"]
        if use["address"] == contested
    ]
    assert claimed == [(first, "winner")]
    assert (web.report()["name"] != former) == is_locked
    assert web.attach(site.box()).address not in (client.address, box.address)
