"""A peer advertises the current addresses of a DNS name."""

import asyncio
import socket

import attrs
import pytest

from meshnet import Mesh, MeshConfig
from meshnet.aio import advertiser
from support.polling import until


@pytest.mark.slow
def test_advertised_addresses_follow_a_name_and_outlast_a_dns_outage(monkeypatch):
    records, look_up = {}, socket.getaddrinfo

    def getaddrinfo(host, *arguments, **options):
        if host == "home.test" and host not in records:
            raise socket.gaierror(socket.EAI_AGAIN, "no response")
        return look_up(records.get(host, host), *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(advertiser, "REFRESH_INTERVAL_S", 0.01)
    monkeypatch.setattr(advertiser, "RETRY_INTERVAL_S", 0.01)
    config = MeshConfig(listen="127.0.0.1:0", advertise=["home.test:7000", "127.0.0.9:7001"])

    async def test():
        async def expect(*addresses, has_trouble=False):
            def observe():
                troubles = {each["id"] for each in mesh.report()["troubles"]}
                return tuple(map(str, mesh.advertised)), "advertise-unresolved" in troubles

            await until(lambda: observe() == (addresses, has_trouble), timeout_s=30)

        async with Mesh(config) as mesh:
            await expect("127.0.0.9:7001", has_trouble=True)
            for records["home.test"] in ("127.0.0.2", "127.0.0.3"):
                await expect(f"{records['home.test']}:7000", "127.0.0.9:7001")
            records["home.test"] = "0.0.0.0"  # As a filtering resolver answers.
            await expect("127.0.0.3:7000", "127.0.0.9:7001", has_trouble=True)
            await mesh.reload(attrs.evolve(config, advertise=["127.0.0.4:7002"]))
            await expect("127.0.0.4:7002")

    asyncio.run(test())
