"""The discovery of the containers on private networks, against a mock of the watcher."""

import asyncio
from unittest.mock import AsyncMock, Mock

from meshnet.containers.docker_client import ContainerEvent, format_filters, parse_container
from meshnet.features.attach import private_networks
from meshnet.features.dns import LocalContainers

APP, DB = (
    {
        "Id": name,
        "Name": f"/{name}",
        "Config": {"Image": name},
        "State": {"Running": True},
        "NetworkSettings": {"Networks": {"back": {"IPAddress": address}}},
    }
    for name, address in (("app", "172.19.0.2"), ("db", "172.19.0.3"))
)


def build_tracker(*described):
    watcher, table = Mock(epoch=0), LocalContainers()
    watcher.api.read = AsyncMock(return_value=[APP, DB])
    tracker = private_networks.PrivateNetworkTracker(watcher, table, tuple)
    describe(tracker, *described)
    return tracker, watcher, table.endpoints


def describe(tracker, *documents):
    for document in documents:
        asyncio.run(tracker.handle_description(parse_container(document)))


def test_containers_are_listed_again_only_after_missed_events():
    tracker, watcher, _ = build_tracker(APP, DB, APP)
    assert watcher.api.read.await_count == 1
    watcher.epoch += 1
    describe(tracker, APP, DB)
    assert watcher.api.read.await_count == 2


def test_created_container_is_inspected_and_listed_alone():
    tracker, watcher, _ = build_tracker(APP, DB)
    watcher.refresh.reset_mock()
    tracker.handle_event(ContainerEvent("volume", "create", "", "", {}))
    tracker.handle_event(ContainerEvent("new", "create", "", "", {"image": "db"}))
    watcher.refresh.assert_called_once_with("new", is_neighbour=True)
    describe(tracker, APP)
    assert watcher.api.read.await_args.args[0].endswith(format_filters(id=["new"]))


def test_removed_container_keeps_its_names_for_a_limited_time(monkeypatch):
    monkeypatch.setattr(private_networks, "_RETENTION_S", 0)
    tracker, _, endpoints = build_tracker(APP, DB)

    async def check():
        tracker.handle_event(ContainerEvent("db", "destroy", "", "", {}))
        assert endpoints["db"] == [("back", [], ["db"], [])]
        await asyncio.sleep(0.01)
        assert "db" not in endpoints

    asyncio.run(check())
