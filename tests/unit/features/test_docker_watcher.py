"""The Docker driver's use of dockerd's watcher, and the name collisions that it reports."""

import asyncio
import contextlib
from unittest.mock import AsyncMock, Mock

import pytest

from meshnet.aio.tasks import Tasks
from meshnet.containers import watcher
from meshnet.containers.docker_client import DockerApi, parse_container
from meshnet.features.attach import AttachHooks
from meshnet.features.docker import leases, metadata
from meshnet.features.docker.metadata import (
    MetadataUpdater,
    find_shared_networks,
    report_collisions,
)
from meshnet.features.endpoints import Entry


async def spin_event_loop():
    """Run enough event-loop iterations for many watcher rounds; nothing here blocks."""
    for _ in range(100):
        await asyncio.sleep(0)


def build_empty_ports():
    return Mock(iter_ports=tuple, find_port=lambda _: None)


def describe(name):
    return parse_container({"Id": name, "Name": f"/{name}", "Config": {"Image": "web"}})


async def run_watcher(ports, docker_running):
    tasks = Tasks("test")
    tracker = AsyncMock(is_tracked=lambda _: False, list_watched=tuple)
    dockerd = watcher.ContainerWatcher(DockerApi("unused"), tasks, tracker)
    try:
        await MetadataUpdater(
            ports, Mock(), Mock(), AttachHooks(), dockerd, docker_running, "mesh.internal"
        ).run()
    finally:
        await tasks.cancel_all()


def test_unused_lease_does_not_socket_activate_a_stopped_dockerd(monkeypatch):
    stopped, docker_running, read = asyncio.Event(), asyncio.Event(), AsyncMock(return_value=[])

    async def until_stopped():
        await stopped.wait()
        for event in ():
            yield event

    monkeypatch.setattr(DockerApi, "read", read)
    monkeypatch.setattr(DockerApi, "events", lambda _, **__: contextlib.aclosing(until_stopped()))
    monkeypatch.setattr(leases, "find_stale_leases", lambda *_: {"port/docker/1"})
    monkeypatch.setattr(leases, "release_lease", AsyncMock())
    monkeypatch.setattr(leases, "_POLL_INTERVAL_S", 0)
    monkeypatch.setattr(watcher, "_POLL_INTERVAL_S", 0)
    monkeypatch.setattr(watcher, "_MIN_RECONNECT_DELAY_S", 0)
    monkeypatch.setattr(metadata, "_POLL_INTERVAL_S", 0)

    async def count_requests():
        read.reset_mock()
        await spin_event_loop()
        return read.await_count

    async def scenario():
        ports = build_empty_ports()
        watching = asyncio.create_task(run_watcher(ports, docker_running))
        collecting = asyncio.create_task(
            leases.LeaseCollector(ports, Mock(), docker_running, 0.0).run()
        )
        assert await count_requests() > 1
        stopped.set()
        await spin_event_loop()
        assert await count_requests() == 0
        stopped.clear()
        docker_running.set()
        assert await count_requests() > 1
        assert watching.cancel()
        assert collecting.cancel()

    asyncio.run(scenario())


def test_reset_event_stream_is_reopened(monkeypatch):
    failures, docker_running = [ConnectionResetError()], asyncio.Event()

    async def events():
        if failures:
            raise failures.pop()
        yield {"Type": "container", "Action": "rename", "Actor": {"ID": "web"}}
        await asyncio.Event().wait()

    monkeypatch.setattr(DockerApi, "read", AsyncMock(return_value=[]))
    monkeypatch.setattr(DockerApi, "events", lambda _, **__: contextlib.aclosing(events()))
    monkeypatch.setattr(DockerApi, "inspect", inspect := AsyncMock(return_value=None))
    monkeypatch.setattr(watcher, "_MIN_RECONNECT_DELAY_S", 0)

    async def scenario():
        watching = asyncio.create_task(run_watcher(build_empty_ports(), docker_running))
        await spin_event_loop()
        assert docker_running.is_set()
        inspect.assert_awaited_once_with("web")
        assert watching.cancel()

    asyncio.run(scenario())


def test_unexpected_exception_in_the_watcher_fails_the_feature(monkeypatch):
    async def events():
        yield {"Type": "container", "Action": "rename", "Actor": {"ID": "web"}}

    monkeypatch.setattr(DockerApi, "read", AsyncMock(return_value=[]))
    monkeypatch.setattr(DockerApi, "events", lambda _, **__: contextlib.aclosing(events()))
    monkeypatch.setattr(MetadataUpdater, "handle_event", AsyncMock(side_effect=ZeroDivisionError))

    with pytest.raises(ExceptionGroup) as raised:
        asyncio.run(asyncio.wait_for(run_watcher(build_empty_ports(), asyncio.Event()), 10))
    assert raised.group_contains(ZeroDivisionError)


def test_blocked_or_failing_inspect_delays_no_other_container_and_is_retried(monkeypatch):
    updated, failures, unblocked = [], [OSError("reset")], asyncio.Event()

    async def inspect(_, container):
        if container == "slow":
            await unblocked.wait()
        if container == "failing" and failures:
            raise failures.pop()
        return describe(container)

    async def update(_, container):
        updated.append(container.id)

    async def events():
        for id_ in ("slow", "failing", "quick", "slow"):
            yield {"Type": "container", "Action": "rename", "Actor": {"ID": id_}}
            await asyncio.sleep(0)
        await asyncio.Event().wait()

    monkeypatch.setattr(DockerApi, "read", AsyncMock(return_value=[]))
    monkeypatch.setattr(DockerApi, "events", lambda _, **__: contextlib.aclosing(events()))
    monkeypatch.setattr(DockerApi, "inspect", inspect)
    monkeypatch.setattr(MetadataUpdater, "handle_description", update)
    monkeypatch.setattr(watcher, "_MIN_BACKOFF_S", 0)

    async def scenario():
        running = run_watcher(build_empty_ports(), asyncio.Event())
        watching = asyncio.create_task(running)
        await spin_event_loop()
        assert sorted(updated) == ["failing", "quick"]
        unblocked.set()
        await spin_event_loop()
        assert updated[2:] == ["slow", "slow"]  # The second event followed the first inspect.
        assert watching.cancel()

    asyncio.run(scenario())


def test_disconnect_is_inspected_only_if_the_container_is_still_on_the_mesh(monkeypatch):
    async def events():
        for id_ in ("stopped", "running"):
            actor = {"ID": "network", "Attributes": {"container": id_}}
            yield {"Type": "network", "Action": "disconnect", "Actor": actor}
        await asyncio.Event().wait()

    monkeypatch.setattr(DockerApi, "read", AsyncMock(return_value=[]))
    monkeypatch.setattr(DockerApi, "events", lambda _, **__: contextlib.aclosing(events()))
    monkeypatch.setattr(DockerApi, "inspect", inspect := AsyncMock(return_value=None))
    monkeypatch.setattr(MetadataUpdater, "_is_attached", lambda _, id_: id_ == "running")

    async def scenario():
        running = run_watcher(build_empty_ports(), asyncio.Event())
        watching = asyncio.create_task(running)
        await spin_event_loop()
        inspect.assert_awaited_once_with("running")
        assert watching.cancel()

    asyncio.run(scenario())


def test_health_events_need_no_request_which_would_activate_a_stopping_dockerd(monkeypatch):
    async def events():
        for action in ("health_status: healthy", "pause"):
            yield {"Type": "container", "Action": action, "Actor": {"ID": "web"}}
        await asyncio.Event().wait()

    monkeypatch.setattr(DockerApi, "read", AsyncMock(return_value=[]))
    monkeypatch.setattr(DockerApi, "events", lambda _, **__: contextlib.aclosing(events()))
    monkeypatch.setattr(DockerApi, "inspect", inspect := AsyncMock(return_value=None))
    monkeypatch.setattr(MetadataUpdater, "_set_health", set_health := AsyncMock())

    async def scenario():
        watching = asyncio.create_task(run_watcher(build_empty_ports(), asyncio.Event()))
        await spin_event_loop()
        assert watching.cancel()

    asyncio.run(scenario())
    inspect.assert_not_awaited()
    assert [call.args[1] for call in set_health.await_args_list] == ["healthy", "unhealthy"]


def container(name, project, network="mesh"):
    return Entry(f"{project}-{name}", names=(name,), project=project, network=network)


@pytest.mark.parametrize(
    ("local", "remote", "is_reported"),
    [
        ([container("db", "shop"), container("DB", "blog")], [], True),
        ([container("web", "shop"), container("db", "blog")], [container("db", "shop")], True),
        ([container("web", "shop"), container("db", "")], [container("db", "shop")], True),
        ([container("web", "shop"), container("db", "blog")], [], False),
        ([container("db", "shop"), container("db", "blog", "other")], [], False),
        ([container("db", "shop")], [container("db", "blog")], False),
    ],
)
def test_collision_is_reported_only_where_docker_answers_from_another_project(
    local, remote, is_reported
):
    troubles = [
        trouble.id
        for network, entries in find_shared_networks(local).items()
        for trouble in report_collisions(network, entries, local + remote, "mesh.internal")
    ]
    assert troubles == ["docker-name-collision"] * is_reported


def test_dockerd_that_starts_after_the_node_is_followed(monkeypatch, tmp_path):
    monkeypatch.setattr(metadata, "_POLL_INTERVAL_S", 0)

    async def scenario():
        ports = build_empty_ports()
        addresses, endpoints = Mock(ids=lambda _: []), Mock()
        dockerd = watcher.ContainerWatcher(DockerApi("unused"), Mock(), Mock(), tmp_path / "pid")
        dockerd.watch_host = AsyncMock()
        running = asyncio.create_task(
            MetadataUpdater(
                ports, addresses, endpoints, AttachHooks(), dockerd, asyncio.Event(), ""
            ).run()
        )
        await spin_event_loop()
        assert metadata.get_local_containers(endpoints.mesh).is_followed["docker"]
        dockerd.watch_host.assert_not_awaited()
        (tmp_path / "pid").touch()
        await spin_event_loop()
        dockerd.watch_host.assert_awaited_once()
        assert running.cancel()

    asyncio.run(scenario())
