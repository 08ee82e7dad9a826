"""Peers with a wildcard listener advertise an address, so that they survive their first peer."""

import asyncio
import contextlib
import socket

import attrs
import pytest

from meshnet import TEXT, FileState, Mesh, MeshConfig
from meshnet.ids import Endpoint, join_host_port, split_host_port
from support.polling import until
from support.prerequisites import require_ipv6_loopback


def get_port(mesh):
    return split_host_port(mesh.address, None)[1]


def create_peer(first=None, host="127.0.0.1", *, listen=":0", state=None, **settings):
    peers = [join_host_port(host, get_port(first))] if first else []
    return Mesh(MeshConfig(listen=listen, peers=peers, open=True, **settings), state=state)


def list_links(mesh):
    connections = mesh.report()["connections"]
    return {each["peer"] for each in connections if each["state"] == "established"}


@pytest.mark.parametrize(
    ("listen", "host"),
    [(":0", "127.0.0.1"), (":0", "::1"), (":0", "localhost"), ("0.0.0.0:0", "127.0.0.1")],
)
def test_workers_of_one_host_survive_their_first_peer(listen, host):
    if host == "::1":
        require_ipv6_loopback()

    async def test():
        async with (
            create_peer(listen=listen) as first,
            create_peer(first, host, listen=listen) as b,
            create_peer(first, host, listen=listen) as c,
        ):
            await until(lambda: str(c.name) in list_links(b))
            at_b, at_c = await b.map("shared", TEXT), await c.map("shared", TEXT)
            await first.stop()
            await at_c.put("key", "value")
            await until(lambda: at_b.get("key") == "value")
            assert b.advertised == (Endpoint("127.0.0.1", get_port(b)),)

    asyncio.run(test())


def test_explicit_addresses_replace_the_chosen_ones():
    async def test():
        async with create_peer() as first, create_peer(first) as peer:
            config, chosen = peer.config, (Endpoint("127.0.0.1", get_port(peer)),)
            explicit = Endpoint("::1", get_port(peer))

            async def expect_after_a_join(addresses):
                async with create_peer(first) as newcomer:
                    await until(lambda: str(newcomer.name) in list_links(peer))
                    assert peer.advertised == addresses

            await expect_after_a_join(chosen)
            await peer.reload(attrs.evolve(config, advertise=[str(explicit)]))
            await expect_after_a_join((explicit,))
            await peer.reload(config)
            assert peer.advertised == chosen
            peer.set_advertised(())
            await expect_after_a_join(())

    asyncio.run(test())


def test_refused_connection_does_not_change_the_record():
    async def test():
        async with create_peer(psk=bytes(32)) as first, create_peer(first):
            await until(lambda: first.report()["control"]["links_refused"])
            assert first.advertised == ()

    asyncio.run(test())


@pytest.mark.parametrize("has_state", [False, True])
@pytest.mark.parametrize("has_fixed_port", [False, True])
def test_stopped_peer_is_dialled_only_if_it_may_return(tmp_path, has_state, has_fixed_port):
    with socket.create_server(("127.0.0.1", 0)) as free:
        listen = f":{free.getsockname()[1] if has_fixed_port else 0}"

    async def test(state):
        async with create_peer() as first:
            targets = first._engine.parts.targets
            async with create_peer(first, listen=listen, state=state) as job:
                name = job.name
                await until(lambda: name in targets.discovered)
            await until(lambda: first.has_said_goodbye(name))
            assert (name in targets.discovered) == (has_state and has_fixed_port)
            assert first.report()["troubles"] == []

    with FileState(tmp_path) if has_state else contextlib.nullcontext() as state:
        asyncio.run(test(state))
