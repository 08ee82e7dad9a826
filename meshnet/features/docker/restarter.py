"""Starts the containers whose restart failed because the node was unavailable.

Docker applies a restart policy once: if the start fails, the container stays exited, with the cause
in ``State.Error``. A successful start clears that field and a stop never sets it, so a container
that the operator stopped has no error, and is left alone.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NoReturn

from meshnet._util.backoff import compute_backoff_s
from meshnet.containers.docker_client import API_ERRORS, format_filters
from meshnet.features.docker import DRIVER
from meshnet.features.docker.networks import create_docker_api
from meshnet.features.docker.standby import UNAVAILABLE, is_dockerd_running
from meshnet.troubles import Trouble
lazy from meshnet.aio.troubles import Troubles

# The last pattern is the result of Docker's retry of an interrupted request, which has no body.
_DRIVER_ERROR = re.compile(
    rf'{UNAVAILABLE}|plugin "{DRIVER}" not found|/{DRIVER}\.sock|%2F{DRIVER}\.sock'
    r"|malformed request from Docker"
)
_DEPENDENCY_ERROR = re.compile("non running container|is not running|is restarting")
_NAMESPACE_MODES = ("NetworkMode", "PidMode", "IpcMode")

_MIN_BACKOFF_S = 1.0
_MAX_BACKOFF_S = 15.0
# Docker records a failing restart only after its rollback. A crash loop must not cause polling.
_MAX_SCANS_WHILE_RESTARTING = 6
# Relabelling a large volume takes minutes.
_START_TIMEOUT_S = 600.0
# Each start holds a connection to dockerd.
_MAX_CONCURRENT_STARTS = 16

Container = Mapping[str, Any]
"""The result of `docker inspect` for one container."""

_log = logging.getLogger("meshnet")


def has_failed_restart(container: Container) -> bool:
    """Return True if a container has a restart policy and is down because its last start failed.

    One that has never run is excluded, as by Docker: its `docker run` has reported the failure.
    """
    state, policy = container["State"], container["HostConfig"]["RestartPolicy"]["Name"]
    return policy not in ("", "no") and state["Status"] == "exited" and bool(state["Error"])


def is_waiting_for_node(container: Container) -> bool:
    """Return True if a container's last start failed because the driver was unavailable."""
    return _DRIVER_ERROR.search(container["State"]["Error"]) is not None


def is_waiting_for(container: Container, others: Iterable[Container]) -> bool:
    """Return True if a start failed because it needs a namespace of, or a link to, ``others``."""
    config = container["HostConfig"]
    modes = (config.get(key) or "" for key in _NAMESPACE_MODES)
    needed = [mode.partition(":")[2] for mode in modes if mode.startswith("container:")]
    needed += [link.partition(":")[0] for link in config.get("Links") or ()]
    return _DEPENDENCY_ERROR.search(container["State"]["Error"]) is not None and any(
        each.lstrip("/") == _get_name(other) or other["Id"].startswith(each)
        for other in others
        for each in needed
    )


class ContainerRestarter:
    """Retries failed restarts when the node starts, and after a transient error of the driver."""

    def __init__(self, troubles: Troubles) -> None:
        self._troubles = troubles
        self._api = create_docker_api()
        self._scan_requested = asyncio.Event()
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT_STARTS)
        self._failed: dict[str, Trouble] = {}
        """The containers that the node could not start, by id."""

    def request_scan(self) -> None:
        """Look for failed restarts soon, because the driver has just returned a transient error."""
        self._scan_requested.set()

    async def run(self) -> NoReturn:
        self._troubles.follow("docker.restarts", lambda: list(self._failed.values()))
        while True:
            await self._scan_until_settled()
            await self._scan_requested.wait()

    async def _scan_until_settled(self) -> None:
        """Scan with backoff. A dockerd that is not running applies the policies when it starts.

        This polls only while there is work, because a request that arrives while dockerd shuts down
        activates it again (docker.socket).
        """
        for scans in itertools.count():
            self._scan_requested.clear()
            if not await asyncio.to_thread(is_dockerd_running):
                break
            with contextlib.suppress(*API_ERRORS):
                is_pending = await self._scan() and scans < _MAX_SCANS_WHILE_RESTARTING
                if not (is_pending or self._scan_requested.is_set()):
                    if not self._failed or not await self._wait_for_change():
                        break
                    continue
            await asyncio.sleep(
                compute_backoff_s(scans, min_s=_MIN_BACKOFF_S, max_s=_MAX_BACKOFF_S)
            )
        self._failed.clear()

    async def _wait_for_change(self) -> bool:
        """Wait for a change to a failed container, or a scan request. False if dockerd exits."""
        filters = {"container": list(self._failed), "event": ["start", "update", "destroy"]}
        async with self._api.events(**filters) as events:
            event = asyncio.ensure_future(anext(events, None))
            requested = asyncio.ensure_future(self._scan_requested.wait())
            try:
                await asyncio.wait((event, requested), return_when=asyncio.FIRST_COMPLETED)
                return requested.done() or event.result() is not None
            finally:
                event.cancel()
                requested.cancel()

    async def _scan(self) -> bool:
        """Retry the failed restarts. Return True if Docker is about to restart a container."""
        networks = await self._api.read(f"/networks?{format_filters(driver=[DRIVER])}")
        # A container that is connected by name may not have recorded the network's id.
        keys = [network[key] for network in networks for key in ("Id", "Name")]
        restarting = await self._list("restarting", network=keys) if keys else []
        on_mesh = await self._list("exited", network=keys) if keys else []
        down = await self._find_failed({*on_mesh, *self._failed})
        self._failed = {c["Id"]: _build_trouble(c) for c in down if c["Id"] in self._failed}
        due = list(filter(is_waiting_for_node, down))
        while started := await self._start_all(due):
            down = await self._find_failed(await self._list("exited"))
            due = [each for each in down if is_waiting_for(each, started)]
        return bool(restarting)

    async def _list(self, status: str, **filters: list[str]) -> list[str]:
        query = format_filters(status=[status], **filters)
        return [each["Id"] for each in await self._api.read(f"/containers/json?all=1&{query}")]

    async def _find_failed(self, ids: Collection[str]) -> list[Container]:
        """Return those of the containers whose restart failed, oldest first."""
        found = []
        for id_ in ids:
            with contextlib.suppress(ValueError):  # One broken container must not block the rest.
                if container := await self._inspect_failed(id_):
                    found.append(container)
        # Compose creates a service after those that it depends on.
        return sorted(found, key=lambda container: container["Created"])

    async def _inspect_failed(self, id_: str) -> Container | None:
        container: Container | None = await self._api.read(f"/containers/{id_}/json")
        return container if container and has_failed_restart(container) else None

    async def _start_all(self, containers: list[Container]) -> list[Container]:
        """Start containers concurrently, as dockerd does, and return those that have started."""
        results = await asyncio.gather(*map(self._start, containers))
        return [each for each, has_started in zip(containers, results, strict=True) if has_started]

    async def _start(self, container: Container) -> bool:
        id_ = container["Id"]
        try:
            async with self._slots:
                # The operator may have started and stopped it while it waited for a slot.
                if not await self._inspect_failed(id_):
                    return False
                target = f"/containers/{id_}/start"
                await self._api.write("POST", target, timeout_s=_START_TIMEOUT_S)
        except API_ERRORS as error:
            self._failed[id_] = _build_trouble(container, str(error) or type(error).__name__)
            return False
        self._failed.pop(id_, None)
        _log.info("container started", extra={"text": _get_name(container)})
        return True


def _get_name(container: Container) -> str:
    return str(container["Name"]).lstrip("/")


def _build_trouble(container: Container, reason: str = "") -> Trouble:
    name, reason = _get_name(container), reason or " ".join(container["State"]["Error"].split())
    return Trouble(
        "container-not-started",
        f"{name} has a restart policy, but Docker cannot start it: {reason}",
        about=name,
        advice="Remove the cause and start the container, or remove the container.",
        command=f"docker start {name}",
    )
