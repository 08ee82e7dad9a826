"""Which exited containers the node starts. The errors are those of Docker 20.10 and 28.5."""

import pytest

from meshnet.features.docker import restarter

NOT_FOUND = 'legacy plugin: plugin "meshnet" not found'
REFUSED = (
    'Post "http://%2Frun%2Fdocker%2Fplugins%2Fmeshnet.sock/IpamDriver.RequestAddress": '
    "dial unix /run/docker/plugins/meshnet.sock: connect: connection refused"
)
PORT_IN_USE = "driver failed programming external connectivity on endpoint meshnet: port in use"
OWNER = {"Id": "ab" * 32, "Name": "/db"}


def build_container(error=NOT_FOUND, status="exited", policy="always", **config):
    return {
        "State": {"Status": status, "Error": error},
        "HostConfig": {"RestartPolicy": {"Name": policy}, **config},
    }


def is_started(container):
    return restarter.has_failed_restart(container) and restarter.is_waiting_for_node(container)


@pytest.mark.parametrize("policy", ["always", "unless-stopped", "on-failure"])
@pytest.mark.parametrize("error", [NOT_FOUND, REFUSED, f"remote: {restarter.UNAVAILABLE}: why"])
def test_restart_that_failed_for_lack_of_the_node_is_retried(policy, error):
    assert is_started(build_container(error, policy=policy))


@pytest.mark.parametrize(
    "fields",
    [
        {"error": ""},
        {"error": PORT_IN_USE},
        {"policy": "no"},
        {"policy": ""},
        {"status": "created"},
    ],
)
def test_other_containers_are_left_alone(fields):
    assert not is_started(build_container(**fields))


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ({"NetworkMode": "container:db"}, True),
        ({"NetworkMode": f"container:{OWNER['Id']}"}, True),
        ({"PidMode": "container:abab"}, True),
        ({"Links": ["/db:/web/db"]}, True),
        ({"NetworkMode": "container:other"}, False),
        ({"NetworkMode": "db"}, False),
    ],
)
def test_dependent_container_follows_the_container_that_it_needs(config, expected):
    error = "cannot join network of a non running container: db"
    assert restarter.is_waiting_for(build_container(error, **config), [OWNER]) is expected
    assert not restarter.is_waiting_for(build_container(PORT_IN_USE, **config), [OWNER])
