"""The Docker plugin tells a malformed or unsupported request from a bug in its handler."""

import asyncio
import json
from unittest.mock import AsyncMock, Mock

import pytest

from meshnet.features.docker.lifecycle import _handle_request
from meshnet.features.docker.network_driver import NetworkDriver
from meshnet.features.docker.networks import NetworkStore
from meshnet.features.docker.standby import ADDRESS_SPACE


def call(handler, method, body):
    request = Mock(path=f"/NetworkDriver.{method}", body=json.dumps(body).encode())
    return asyncio.run(_handle_request(handler, Mock(), request))


@pytest.mark.parametrize(
    ("method", "body", "field"),
    [
        ("Join", None, "EndpointID"),
        ("Join", {"EndpointID": 7}, "EndpointID"),
        ("Join", ["EndpointID"], "body"),
        ("CreateEndpoint", {"EndpointID": "e", "Interface": {"Address": []}}, "Address"),
        ("CreateNetwork", {"NetworkID": "n", "IPv4Data": [{}]}, "Pool"),
    ],
)
def test_malformed_request_is_rejected_before_its_handler(method, body, field, caplog):
    handler = AsyncMock()
    assert field in call(handler, method, body)["Err"]
    handler.assert_not_called()
    assert not any(record.exc_info for record in caplog.records)


def test_null_and_unknown_fields_reach_the_handler():
    body = {"NetworkID": "n", "IPv4Data": [{"Pool": "p", "Later": 1}], "IPv6Data": None}
    assert call(AsyncMock(side_effect=dict), "CreateNetwork", body) == body


def test_bug_in_a_handler_fails_the_call_and_is_logged_with_its_traceback(caplog):
    assert call(AsyncMock(side_effect=AttributeError), "Join", {"EndpointID": "e"})["Err"]
    assert [each.exc_info[0] for each in caplog.records if each.exc_info] == [AttributeError]


@pytest.mark.parametrize("is_internal", [False, True])
def test_internal_network_is_refused(is_internal):
    store = NetworkStore(None)
    driver = NetworkDriver(Mock(), Mock(unsupported_by_pool={}), store, Mock())
    body = {
        "NetworkID": "n",
        "IPv4Data": [{"AddressSpace": ADDRESS_SPACE, "Pool": "10.32.5.0/24"}],
        "Options": {"com.docker.network.internal": is_internal},
    }
    assert ("--internal" in str(call(driver.create_network, "CreateNetwork", body))) == is_internal
    assert asyncio.run(store.has_networks()) != is_internal
