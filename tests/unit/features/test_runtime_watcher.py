"""The watcher of attached containers, against a fake Docker API."""

import asyncio
import contextlib
import json
import os
import tempfile
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from meshnet.aio.tasks import Tasks
from meshnet.containers import watcher as watcher_module
from meshnet.containers.run_states import RunStates
from meshnet.errors import StateError
from meshnet.features.attach import AttachHooks, runtimes
from meshnet.features.attach.ports import Ports
from meshnet.features.attach.store import AttachmentStore, AttachRequest
from meshnet.features.endpoints import Entry

CONTAINER = "ab" * 32
LOCAL_ADDRESS = ip_address("172.18.0.2")
PLUGIN_ID = f"podman/mesh/{CONTAINER[:12]}-0123456789/eth0"


class Daemon:
    """Serves one container's inspect document and an event stream, and counts connections."""

    def __init__(self):
        self.health, self.connections, self.streams = "healthy", 0, []
        self.status = "running"

    async def serve(self, reader, writer):
        self.connections += 1
        with contextlib.closing(writer), contextlib.suppress(EOFError, OSError):
            request = await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.0 200 OK\r\n\r\n")
            if b"/events" in request:
                self.streams.append(writer)
                await reader.read()
                return
            if b"/containers/json" in request:
                writer.write(b"[]")
                return
            document = {
                "Id": CONTAINER,
                "Name": "/web",
                "Config": {"Image": "web", "Labels": {"com.docker.compose.project": "shop"}},
                "State": {
                    "Running": self.status == "running",
                    "Status": self.status,
                    "StartedAt": "1970-01-01T00:16:40.123456789Z",
                    "Health": {"Status": self.health},
                },
                "NetworkSettings": {"Networks": {"live": {"IPAddress": str(LOCAL_ADDRESS)}}},
            }
            writer.write(json.dumps(document).encode())

    def emit(self, action, actor=CONTAINER, **attributes):
        event = {"Action": action, "Actor": {"ID": actor, "Attributes": attributes}}
        event["Type"] = "container" if actor == CONTAINER else "network"
        self.streams[-1].write(json.dumps(event).encode() + b"\n")

    def close_streams(self):
        while self.streams:
            self.streams.pop().close()


class FakePorts:
    """The port table of a host with one attachment."""

    def __init__(self, id_, **fields):
        self.id, self.entry, self.polls = id_, Entry(f"port/{id_}", **fields), 0
        self.mesh, self.endpoints, self.store = self, self, AttachmentStore(None)
        self.hooks, self.run_states = AttachHooks(), RunStates(lambda _: None)
        twins = SimpleNamespace(original=lambda address: address)
        ipam = SimpleNamespace(twins=twins, range_with=lambda _: None)
        self.service = SimpleNamespace(addresses=ipam)

    def ids(self):
        self.polls += 1
        return {self.id}

    def get(self, _):
        return self.entry

    async def put(self, entry):
        self.entry = entry

    get_entry = get
    update_record = put
    find_container = Ports.find_container

    async def set_proxied(self, *_):
        pass

    def get_display_name(self, id_):
        return id_

    async def wait_for_polls(self, count=10):
        self.polls = 0
        await wait_for(lambda: self.polls >= count)


async def wait_for(condition):
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.005)


@pytest.fixture
def run(monkeypatch):
    """Redirect the runtimes' files to a directory, whose path is short enough for a socket."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name).resolve()
        for variable in ("DOCKER_HOST", "CONTAINER_HOST"):
            monkeypatch.delenv(variable, raising=False)
        for constant, value in {
            "_DOCKER_SOCKET": str(directory / "docker.sock"),
            "_PODMAN_SOCKET": str(directory / "podman.sock"),
            "_DOCKER_PID_FILE": directory / "docker.pid",
            "_TRANSIENT_UNITS": directory,
        }.items():
            monkeypatch.setattr(runtimes, constant, value)
        for name in ("POLL_INTERVAL", "MIN_RECONNECT_DELAY", "MAX_RECONNECT_DELAY", "SETTLE"):
            monkeypatch.setattr(watcher_module, f"_{name}_S", 0.01)
        (directory / "docker.pid").touch()
        yield directory


@contextlib.asynccontextmanager
async def serve(socket):
    daemon = Daemon()
    async with await asyncio.start_unix_server(daemon.serve, socket):
        try:
            yield daemon
        finally:
            daemon.close_streams()


@contextlib.asynccontextmanager
async def watch(ports):
    watcher = runtimes.RuntimeWatcher(ports, tasks := Tasks("test"))
    try:
        await watcher.resume()
        yield watcher
    finally:
        await tasks.cancel_all()


async def wait_until_quiet(daemon, ports):
    """Wait until the watcher relies on the event stream, and return the connection count."""
    await wait_for(lambda: daemon.streams)
    async with asyncio.timeout(20):
        while True:
            connections = daemon.connections
            await ports.wait_for_polls()
            if daemon.connections == connections:
                return connections


def test_stopping_or_stopped_dockerd_is_not_contacted_as_that_would_activate_it(run):
    async def check():
        ports = FakePorts("web")
        await ports.store.put("web", AttachRequest(container=f"docker/{CONTAINER[:12]}"))
        async with serve(run / "docker.sock") as dockerd, watch(ports):
            connections = await wait_until_quiet(dockerd, ports)
            assert ports.entry.local_addresses == (LOCAL_ADDRESS,)
            dockerd.emit("health_status: starting")
            dockerd.emit("disconnect", "cd" * 32, container=CONTAINER, name="live")
            await wait_for(lambda: not ports.entry.local_addresses)
            assert (ports.entry.health, ports.entry.network) == ("starting", "live")
            dockerd.close_streams()
            (run / "docker.pid").unlink()
            await ports.wait_for_polls()
            assert dockerd.connections == connections

            dockerd.health = "unhealthy"
            (run / "docker.pid").touch()
            os.utime(run / "docker.pid", (1, 1))
            await wait_for(lambda: ports.entry.health == "unhealthy")
            await wait_until_quiet(dockerd, ports)

    asyncio.run(check())


def test_attached_container_and_docker_driver_share_one_stream_and_its_inspects(run):
    async def check():
        ports, driver = FakePorts("web"), AsyncMock()
        await ports.store.put("web", AttachRequest(container=f"docker/{CONTAINER[:12]}"))
        async with serve(run / "docker.sock") as dockerd, watch(ports) as watcher:
            connections = await wait_until_quiet(dockerd, ports)
            subscription = asyncio.create_task(watcher.docker.watch_host(driver))
            await wait_for(lambda: driver.resync.await_count)
            dockerd.health = "unhealthy"
            dockerd.emit("pause")
            await wait_for(lambda: driver.handle_description.await_count)
            assert driver.handle_event.await_args.args[0].action == "pause"
            assert driver.handle_description.await_args.args[0].description.health == "unhealthy"
            assert ports.entry.health == "unhealthy"
            assert await wait_until_quiet(dockerd, ports) == connections + 1

            dockerd.close_streams()
            await wait_for(subscription.done)
            await ports.wait_for_polls()
            assert dockerd.connections == connections + 1

            dockerd.health = "healthy"  # A call to the driver proves that dockerd runs again.
            subscription = asyncio.create_task(watcher.docker.watch_host(driver))
            await wait_for(lambda: ports.entry.health == "healthy")
            await wait_for(lambda: driver.resync.await_count == 2)
            assert subscription.cancel()

    asyncio.run(check())


def test_container_that_never_starts_is_not_inspected_for_ever(run, monkeypatch):
    async def check():
        ports = FakePorts("web")
        await ports.store.put("web", AttachRequest(container=f"docker/{CONTAINER[:12]}"))
        async with serve(run / "docker.sock") as dockerd:
            dockerd.status = "created"
            async with watch(ports):
                await wait_for(lambda: dockerd.connections > 5)
                await wait_until_quiet(dockerd, ports)

    monkeypatch.setattr(watcher_module, "_MAX_BACKOFF_S", 0.001)
    asyncio.run(check())


def test_failed_update_of_a_record_is_retried_and_affects_no_other_subscriber(run):
    async def check():
        ports, driver = FakePorts("web"), AsyncMock()
        await ports.store.put("web", AttachRequest(container=f"docker/{CONTAINER[:12]}"))
        async with serve(run / "docker.sock") as dockerd, watch(ports) as watcher:
            await wait_until_quiet(dockerd, ports)
            subscription = asyncio.create_task(watcher.docker.watch_host(driver))
            await wait_for(lambda: driver.resync.await_count)
            ports.update_record = AsyncMock(side_effect=StateError("the disk is full"))
            dockerd.health = "unhealthy"
            dockerd.emit("health_status: unhealthy")
            await wait_for(lambda: driver.handle_description.await_count)
            del ports.update_record
            await wait_for(lambda: ports.entry.health == "unhealthy")
            assert subscription.cancel()

    asyncio.run(check())


def test_label_named_container_does_not_hide_the_events_of_its_container(run):
    async def check():
        ports = FakePorts("web")
        await ports.store.put("web", AttachRequest(container=f"docker/{CONTAINER[:12]}"))
        async with serve(run / "docker.sock") as dockerd, watch(ports):
            await wait_until_quiet(dockerd, ports)
            dockerd.emit("health_status: unhealthy", container="label")
            await wait_for(lambda: ports.entry.health == "unhealthy")

    asyncio.run(check())


@pytest.mark.parametrize(("image", "project"), [("web", "shop"), ("namesake", "")])
def test_container_attached_by_an_older_release_is_found_by_name_and_image(run, image, project):
    async def check():
        ports = FakePorts("web", image=image)
        await ports.store.put("web", AttachRequest(from_runtime=True))
        async with serve(run / "docker.sock") as dockerd, watch(ports):
            assert bool(ports.store.get("web").container) == bool(project)
            if project:
                await wait_until_quiet(dockerd, ports)
            assert ports.entry.project == project

    asyncio.run(check())


@pytest.mark.parametrize(("attached_at", "image"), [(1000, "web"), (999, "")])
def test_container_with_a_lost_record_is_found_unless_it_is_a_later_namesake(
    run, attached_at, image
):
    async def check():
        ports = FakePorts("web", since=attached_at)
        await ports.store.put("web", AttachRequest(is_record_lost=True))
        async with serve(run / "docker.sock"), watch(ports):
            assert bool(ports.store.get("web").container) == bool(image)
            await wait_for(lambda: ports.entry.image == image)

    asyncio.run(check())


def test_missing_podman_api_is_a_trouble_with_a_health_check_and_until_it_appears(run):
    async def check():
        ports = FakePorts(PLUGIN_ID, names=("blog_db_1", "db"))
        async with watch(ports) as watcher:
            await ports.wait_for_polls()
            assert (ports.entry.project, list(watcher.iter_troubles())) == ("blog", [])
            (run / f"{CONTAINER}-5f.timer").touch()
            assert [each.id for each in watcher.iter_troubles()] == ["health-unknown"]
            async with serve(run / "podman.sock") as podman:
                await wait_until_quiet(podman, ports)
                assert (ports.entry.project, ports.entry.health) == ("shop", "healthy")
                assert list(watcher.iter_troubles()) == []
                podman.health = "unhealthy"
                podman.emit("health_status")
                await wait_for(lambda: ports.entry.health == "unhealthy")
                await wait_until_quiet(podman, ports)
                ports.ids = set
                await wait_for(podman.streams[-1].is_closing)  # podman's service can now exit.

    asyncio.run(check())


def test_private_names_outlast_the_event_stream(run):
    async def check():
        ports = FakePorts("web")
        await ports.store.put("web", AttachRequest(container=f"docker/{CONTAINER[:12]}"))
        async with serve(run / "docker.sock") as dockerd, watch(ports):
            await wait_until_quiet(dockerd, ports)
            ports.id = "other"
            await wait_for(dockerd.streams[-1].is_closing)
            assert CONTAINER[:12] in runtimes.get_local_containers(ports.mesh).endpoints

    asyncio.run(check())
