"""In a locked mesh under a default deny, a Compose service reaches one outside API by its name."""

import json

import pytest

from netns.fixtures.bare_host import COMMAND
from netns.fixtures.compose import find_skip_reason as find_compose_skip_reason
from netns.fixtures.engines import IMAGE, RuntimeHost, find_skip_reason
from netns.fixtures.outside import PORT, UPSTREAM, Outside
from netns.fixtures.probes import TIMEOUT_S
from netns.fixtures.tools import wait_until
from support.matrix import deep_only

_SKIP_REASON = find_skip_reason(needs_current=True) or find_compose_skip_reason()
pytestmark = pytest.mark.skipif(bool(_SKIP_REASON), reason=_SKIP_REASON)

NAME = "api.pay.example"
POLICY = f"""
[all]
select = "kind=container"
accept = []
connect = []

[shop-api]
select = "service=api,project=shop"
connect = [{{ to = "{NAME}", ports = [{PORT}] }}]
"""
SERVICE = {
    "image": IMAGE,
    "command": "busybox sleep 600",
    "stop_signal": "SIGKILL",
    "networks": ["mesh"],
    "dns": "169.254.32.53",
}


@deep_only
def test_service_follows_its_api_through_a_takeover_and_reaches_nothing_else(site):
    outside, host = Outside(site), site.bare_host(1, RuntimeHost)
    outside.route(host.network)
    outside.publish(NAME, "198.51.100.7", alias="a.cdn.example")
    outside.publish("other.example", "198.51.100.20")
    project = {
        "services": {"api": SERVICE, "web": SERVICE},
        "networks": {"mesh": {"external": True}},
    }
    (host.directory / "shop.yaml").write_text(json.dumps(project))
    (host.directory / "policy.toml").write_text(POLICY)
    host.use_current_docker()
    host.check_output(f"echo nameserver {UPSTREAM} > /etc/resolv.conf")
    host.check_output(f"{COMMAND} install --lock --docker")
    host.start("dockerd")
    host.check_output(f"""set -e; cd {host.directory}; docker import /opt/root.tar {IMAGE}
    meshnet docker network; meshnet policy apply policy.toml
    docker-compose -p shop -f shop.yaml up -d""")

    def reaches(server, client="api"):
        script = f"echo hello | busybox nc -w 1 {server} {PORT}"
        return "hello" in host.run(f"docker exec shop-{client}-1 busybox sh -c '{script}'").stdout

    def assert_confined():
        assert not any(map(reaches, ("other.example", "198.51.100.9", "192.168.7.9", UPSTREAM)))
        assert not reaches(NAME, "web")

    wait_until(lambda: host.get_endpoints("shop-api-1"), TIMEOUT_S, "the container's record")
    assert reaches(NAME)
    outside.publish(NAME, "198.51.100.8", alias="b.cdn.example")
    assert reaches(NAME)
    assert_confined()

    pid = host.check_output("cut -d ' ' -f 1 /run/meshnet.pid").strip()
    successor = f"xargs -0 sh -c 'exec \"$@\" --take-over' sh < /proc/{pid}/cmdline"
    host.check_output(f"setsid {successor} > /run/successor.log 2>&1 &")
    while not host.run(f"grep -q meshnet /proc/{pid}/cmdline").returncode:
        assert reaches("198.51.100.8")
        assert "meshnet:" not in host.check_output("cat /run/successor.log")
    host.check_output(f"until meshnet policy apply {host.directory}/policy.toml; do sleep 1; done")
    assert reaches("198.51.100.8")
    outside.publish(NAME, "198.51.100.10", alias="c.cdn.example")
    assert reaches(NAME)
    assert_confined()
    refused = host.call_api("policy/refused?source=shop-api-1")["flows"]
    assert "other.example" in {each["destination_selector"] for each in refused}
    assert NAME not in {each["destination_name"] for each in refused}
