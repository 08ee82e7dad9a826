"""Tests that real meshes follow a mock cluster: its key, its Nodes and its ranges."""

import asyncio
import base64
import contextlib
import logging
import shutil
from collections.abc import AsyncIterator, Iterator
from functools import partial
from ipaddress import ip_network
from pathlib import Path

import pytest

from meshnet.aio.mesh import Mesh
from meshnet.crdt.base import MAX_COUNTER
from meshnet.crdt.lww import LwwMap
from meshnet.features.ipam.addresses import Addresses
from meshnet.features.kubernetes import range_monitor
from meshnet.features.kubernetes.membership import dialler, rotation, service, tracker
from meshnet.features.kubernetes.membership.service import CHANNEL
from meshnet.features.kubernetes.membership.snapshot import (
    read_snapshot,
    write_key_files,
    write_snapshot,
)
from meshnet.store.state import FileState
from support.kubernetes_api import MockApiServer
from support.kubernetes_hosts import (
    TIMEOUT_S,
    Host,
    find_free_port,
    install_add_on,
    patch_secret,
    read_secret,
    wait_until,
    write_secret,
)
from support.kubernetes_objects import make_config_map, make_node
from support.local_mesh import local_mesh
from support.matrix import deep_only

NEW_KEY = bytes(range(32))


@pytest.fixture(autouse=True)
def _shorten_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name, value in (
        (rotation, "MIN_POLL_INTERVAL_S", 0.1),
        (rotation, "POLL_S_PER_MEMBER", 0.0),
        (rotation, "CHECK_INTERVAL_S", 0.02),
        (rotation, "TROUBLE_DELAY_S", 0.0),
        (rotation, "ROLLOUT_TROUBLE_DELAY_S", 0.0),
        (rotation, "PAUSE_TROUBLE_DELAY_S", 0.0),
        (dialler, "MIN_PROBE_INTERVAL_S", 0.1),
        (dialler, "MISSING_TROUBLE_DELAY_S", 0.0),
        (service, "MIN_INTERVAL_S", 0.05),
        (service, "STANDALONE_AFTER_S", 0.1),
        (tracker, "STEP_DELAY_S", 0.0),
        (tracker, "ORPHAN_GRACE_S", 0.1),
        (tracker, "UNREACHABLE_GRACE_S", 0.05),
        (range_monitor, "MIN_POLL_INTERVAL_S", 0.2),
        (range_monitor, "POLL_S_PER_NODE", 0.0),
    ):
        monkeypatch.setattr(module, name, value)


@pytest.fixture
def server(tmp_path: Path) -> Iterator[MockApiServer]:
    with MockApiServer(tmp_path) as server:
        install_add_on(server)
        yield server


@contextlib.asynccontextmanager
async def create_hosts(server: MockApiServer, *numbers: int) -> AsyncIterator[list[Host]]:
    port = find_free_port()
    hosts = [Host(server, server.credentials.parent, number, port) for number in numbers]
    try:
        yield hosts
    finally:
        await asyncio.gather(*(host.stop() for host in hosts))


async def start_all(*hosts: Host) -> None:
    await asyncio.gather(*(host.start() for host in hosts))
    await wait_until(lambda: all(len(h.mesh.connected_peers()) == len(hosts) - 1 for h in hosts))


async def allocate_on_all(*hosts: Host) -> None:
    found = await asyncio.gather(*(h.addresses.allocate("pod", timeout_s=TIMEOUT_S) for h in hosts))
    assert len(set(found)) == len(hosts)


def list_owners(host: Host) -> set[str]:
    return {row["name"] for row in host.addresses.owners()}


@pytest.mark.slow
def test_nodes_that_start_together_agree_on_a_key_and_a_range(server: MockApiServer) -> None:
    async def scenario() -> None:
        # Most Nodes do not run meshnet.
        for number in (1, 2, 3):
            for index in range(4):
                server.put(make_node(f"n{number}-idle{index}", f"127.0.40.{4 * number + index}"))
        async with create_hosts(server, 1, 2, 3) as hosts:
            await start_all(*hosts)
            await allocate_on_all(*hosts)
            key = base64.b64decode(read_secret(server)["key"])
            assert {host.mesh.config.secrets for host in hosts} == {(key,)}
            await wait_until(lambda: all(len(list_owners(host)) == 3 for host in hosts))
            await wait_until(lambda: all(len(host.mesh.config.peers) == 2 for host in hosts))
            assert "kubernetes-node-missing" in hosts[0].troubles

            write_secret(server, {})
            await wait_until(lambda: read_secret(server))
            assert base64.b64decode(read_secret(server)["key"]) == key

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_rotation_waits_for_a_node_without_api_access(
    server: MockApiServer, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        async with create_hosts(server, 1, 2, 3) as (one, two, late):
            await start_all(one, two)
            [old] = one.mesh.config.secrets
            await wait_until(lambda: all(len(list_members(host)) == 2 for host in (one, two)))
            two.is_synced = False
            patch_secret(server, {"key": base64.b64encode(NEW_KEY), "pause-after": b"offer\n"})
            await wait_until(lambda: "kubernetes-key-rotation-stalled" in one.troubles)
            await late.start()
            await late.mesh.wait_connected(2, timeout_s=TIMEOUT_S)
            assert one.mesh.config.secrets == late.mesh.config.secrets == (old, NEW_KEY)

            def report() -> object:
                [reporter] = one.reporters
                return reporter()["key_change"]

            progress = {"step": "accept", "paused": False, "applied": 2, "nodes": 3}
            await wait_until(lambda: report() == progress)

            two.is_synced, hosts = True, (one, two, late)
            await wait_until(lambda: {h.mesh.config.secrets for h in hosts} == {(NEW_KEY, old)})
            progress |= {"step": "offer", "paused": True, "applied": 3}
            await wait_until(lambda: report() == progress)
            assert "kubernetes-key-rotation-paused" in one.troubles
            patch_secret(server, {"pause-after": None})
            await wait_until(lambda: {h.mesh.config.secrets for h in hosts} == {(NEW_KEY,)})
            assert report() is None
            assert one.read_config().mesh.secrets == (NEW_KEY,), "a reload must keep the new key"
            async with local_mesh(one.mesh.address, psk=old) as m:
                await wait_until(lambda: m.targets()[0]["state"] == "failed")

            patch_secret(server, {"key": b"not a key"})
            await wait_until(lambda: all("kubernetes-secret-invalid" in h.troubles for h in hosts))
            assert {host.mesh.config.secrets for host in hosts} == {(NEW_KEY,)}
            logged = repr([vars(record) for record in caplog.records])
            assert "keyring changed" in logged
            for key in (old, NEW_KEY):
                assert base64.b64encode(key).decode() not in logged

    caplog.set_level(logging.DEBUG, "meshnet")
    asyncio.run(scenario())


@deep_only
def test_adding_changing_and_removing_the_pods_password_never_partitions_the_mesh(
    server: MockApiServer, tmp_path: Path
) -> None:
    async def replace_pod(host: Host, key: bytes | None) -> None:
        # A key takes the same path as a password, without the costly derivation.
        (path := tmp_path / host.node_name / "own-key").write_bytes(base64.b64encode(key or b""))
        path.chmod(0o600)
        await host.stop()
        await host.start(MESHNET_KEY_FILE=str(path) if key else "")
        await host.mesh.wait_connected(timeout_s=TIMEOUT_S)

    async def scenario() -> None:
        async with create_hosts(server, 1, 2) as (one, two):

            def all_use(key: bytes) -> bool:
                return one.mesh.config.secrets == two.mesh.config.secrets == (key,)

            await start_all(one, two)
            [current] = one.mesh.config.secrets
            await wait_until(lambda: all(len(list_members(host)) == 2 for host in (one, two)))
            for key in (NEW_KEY, NEW_KEY[::-1]):
                await replace_pod(one, key)
                await wait_until(lambda: "kubernetes-password-unused" in one.troubles)
                assert all_use(current)
                await replace_pod(two, key)
                await wait_until(partial(all_use, current := key))
            await replace_pod(one, None)
            assert all_use(current)

            patch_secret(server, {"key": base64.b64encode(NEW_KEY)})
            await wait_until(partial(all_use, NEW_KEY))
            await wait_until(lambda: "kubernetes-password-unused" in two.troubles)
            assert "kubernetes-password-unused" not in one.troubles

    asyncio.run(scenario())


def test_a_node_that_starts_late_continues_from_the_last_keyring(server: MockApiServer) -> None:
    async def scenario() -> None:
        async with create_hosts(server, 1) as (one,):
            await one.start()
            prepared = read_snapshot(one.directory / "pod")
            patch_secret(server, {"key": base64.b64encode(NEW_KEY)})
            await wait_until(lambda: one.mesh.config.secrets == (NEW_KEY,))
            await one.stop()
            # Another pod has run its bootstrap before the rotation, and starts its node after it.
            write_snapshot(one.directory / "pod", prepared)
            write_key_files(one.directory / "pod", prepared.keyring.secrets)
            one.is_synced = False
            await one.start_node()
            await wait_until(lambda: one.mesh.config.secrets == (NEW_KEY,))

    asyncio.run(scenario())


def test_a_node_starts_during_an_outage_after_a_rotation_of_the_ca(server: MockApiServer) -> None:
    async def scenario() -> None:
        async with create_hosts(server, 1) as (one,):
            await one.start()
            secrets, state = one.mesh.config.secrets, one.directory / "state"
            await wait_until(lambda: read_snapshot(state) is not None)
            before = read_snapshot(state).authority
            bundle, rotated = server.credentials / "ca.crt", one.directory / "ca.crt"
            rotated.write_text(bundle.read_text() * 2)
            rotated.replace(bundle)
            await wait_until(lambda: read_snapshot(state).authority != before)
            await one.stop()
            server.stop()
            one.is_synced = False
            await one.start()
            assert one.mesh.config.secrets == secrets

    asyncio.run(scenario())


def list_members(host: Host) -> list[str]:
    return list(host.mesh.channel(CHANNEL, LwwMap).value)


@pytest.mark.slow
def test_a_deleted_node_is_reclaimed_and_can_return(server: MockApiServer) -> None:
    async def scenario() -> None:
        async with create_hosts(server, 1, 2) as (one, two):
            await start_all(one, two)
            await allocate_on_all(one, two)
            name, [address] = two.mesh.name, two.addresses.lookup("pod")
            await wait_until(lambda: str(name) in list_members(one))
            # The Node is deleted while the whole cluster is down.
            await asyncio.gather(one.stop(), two.stop())
            server.delete("nodes", "n2")
            await one.start()
            await wait_until(lambda: list_owners(one) == {str(one.mesh.name)})
            await wait_until(lambda: not one.dialled and str(name) not in list_members(one))

            # A pod that has outlived its Node keeps its address, which was not reused meanwhile.
            assert address not in [await one.addresses.allocate(f"new {n}") for n in range(20)]
            two.register()
            await two.start()
            await allocate_on_all(one, two)
            await wait_until(lambda: str(name) in list_members(one))
            await wait_until(lambda: str(name) in list_owners(one))
            assert list(two.addresses.lookup("pod")) == [address]
            assert "address-lost" not in two.troubles

            await two.stop()
            shutil.rmtree(two.directory)
            await two.start()
            await wait_until(lambda: str(name) not in list_owners(one))
            await wait_until(lambda: set(one.mesh.nicknames()) == {one.mesh.name, two.mesh.name})

    asyncio.run(scenario())


def test_a_host_that_left_the_cluster_but_not_the_mesh_is_not_a_member(
    server: MockApiServer,
) -> None:
    async def scenario() -> None:
        async with create_hosts(server, 1, 2) as (one, two):
            await start_all(one, two)
            name, config = two.mesh.name, two.mesh.config
            await wait_until(lambda: str(name) in list_members(one))
            await two.stop()
            with FileState(two.directory / "state") as state:
                async with Mesh(config, state=state):
                    await wait_until(lambda: name in one.mesh.connected_peers())
                    server.delete("nodes", "n2")
                    await wait_until(lambda: str(name) not in list_members(one))
                    assert name in one.mesh.nicknames()

    asyncio.run(scenario())


@deep_only
def test_a_forged_counter_is_a_trouble_until_its_writer_is_removed(server: MockApiServer) -> None:
    async def scenario() -> None:
        async with create_hosts(server, 1, 2) as (one, two):
            await start_all(one, two)
            key, forger = str(one.mesh.name), two.mesh.name
            await wait_until(lambda: key in list_members(two))
            await two.mesh.channel(CHANNEL, LwwMap).update(
                lambda value, at: value.remove(at, key).with_min_lamport(forger, MAX_COUNTER - 1)
            )
            await wait_until(lambda: "forged-version" in one.troubles)
            await two.stop()
            await wait_until(lambda: not one.mesh.is_alive(forger))
            one.mesh.remove_peer(forger, data=True)
            await wait_until(lambda: key in list_members(one))
            await wait_until(lambda: "forged-version" not in one.troubles)

    asyncio.run(scenario())


@deep_only
def test_separate_groups_merge_when_an_address_changes(server: MockApiServer) -> None:
    async def scenario() -> None:
        async with create_hosts(server, 1, 2) as (one, two):
            configured = f"127.0.40.9:{one.port}"
            # Neither host finds the other until the Nodes have the right addresses.
            for host in (one, two):
                server.put(make_node(host.node_name, "127.0.40.1"))
            await asyncio.gather(one.start(configured), two.start())
            await asyncio.gather(allocate_on_all(one), allocate_on_all(two))
            two.register()
            await one.mesh.wait_connected(timeout_s=TIMEOUT_S)
            await one.mesh.reload(one.read_config().mesh)
            await wait_until(lambda: one.mesh.config.peers == (configured, two.mesh.address))

    asyncio.run(scenario())


def test_only_the_addresses_of_the_node_are_advertised(server: MockApiServer) -> None:
    async def scenario() -> None:
        async with create_hosts(server, 1) as (one,):
            server.put(make_node("n1", "192.0.2.1", "2001:db8::1"))
            await one.start("--listen=0.0.0.0:0")
            await wait_until(lambda: [each.host for each in one.mesh.advertised] == ["192.0.2.1"])
            server.put(make_node("n1", "192.0.2.2"))
            await wait_until(lambda: [each.host for each in one.mesh.advertised] == ["192.0.2.2"])

    asyncio.run(scenario())


def test_a_new_node_does_not_take_the_range_before_it_knows_the_nodes(
    server: MockApiServer,
) -> None:
    async def scenario() -> None:
        async with create_hosts(server, 1) as (one,):
            one.is_synced = False
            await one.start()
            with pytest.raises(TimeoutError):
                await one.addresses.known_range(timeout_s=0.1)
            one.is_synced = True
            await allocate_on_all(one)

    asyncio.run(scenario())


def test_conflicting_ranges_are_troubles(
    server: MockApiServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_cluster_cidr(cidr: str) -> None:
        data = {"config.conf": f"clusterCIDR: {cidr}"}
        server.put(make_config_map("kube-proxy", "kube-system", data))

    async def scenario() -> None:
        set_cluster_cidr("10.244.0.0/16")
        write_secret(server, {"key": base64.b64encode(NEW_KEY)})
        async with (
            local_mesh(psk=NEW_KEY) as plain,
            Addresses(plain, "10.77.0.0/16") as addresses,
            create_hosts(server, 1) as (one,),
        ):
            await addresses.allocate("web")
            await one.start(plain.address)
            assert await one.addresses.known_range(timeout_s=TIMEOUT_S) == ip_network(
                "10.77.0.0/16"
            )
            await wait_until(
                lambda: {"kubernetes-mesh-range", "kubernetes-range-mismatch"} <= one.troubles
            )
            assert "range-differs" not in one.troubles
            server.fail(403, "get", "configmaps")
            await wait_until(lambda: "kubernetes-request-failed" in one.troubles)
            assert "kubernetes-range-mismatch" in one.troubles
            server.faults.clear()
            set_cluster_cidr("10.77.0.0/16")
            await wait_until(lambda: "kubernetes-range-mismatch" not in one.troubles)

    monkeypatch.setattr(range_monitor, "ERROR_DELAY_S", 0.0)
    asyncio.run(scenario())
