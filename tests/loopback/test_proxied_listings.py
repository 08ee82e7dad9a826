"""`--host` also works for the commands whose routes stream their JSON."""

import asyncio

import pytest

from meshnet.client import Client
from support.served import served_mesh


@pytest.mark.parametrize("path", ["/v1/dns", "/v1/policy"])
def test_a_streamed_response_of_another_host_reaches_the_client(tmp_path, path):
    async def test():
        async with asyncio.timeout(30), served_mesh(tmp_path / "api.sock", ["h1", "h2"]):
            clients = [Client(tmp_path / "api.sock", host=host) for host in ("", "h1", "h2")]
            local, *proxied = [await asyncio.to_thread(each.call, "GET", path) for each in clients]
            assert [len(each) for each in proxied] == [len(local)] * 2

    asyncio.run(test())
