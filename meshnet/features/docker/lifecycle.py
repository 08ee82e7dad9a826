"""Serves the Docker plugin socket, using libnetwork's remote driver protocol (JSON over POST)."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from functools import partial
from typing import Any, NoReturn

from msgspec import ValidationError

from meshnet.errors import ListenError, MeshError, StateError, reason_of
from meshnet.feature import Node, Parts
from meshnet.features.attach import provide_attach_hooks, provide_ports, provide_runtime_watcher
from meshnet.features.dns import DOMAIN, get_local_containers
from meshnet.features.docker import NETWORK_ROUTE
from meshnet.features.docker.ipam_driver import IpamDriver
from meshnet.features.docker.leases import LeaseCollector
from meshnet.features.docker.metadata import MetadataUpdater
from meshnet.features.docker.network_driver import NetworkDriver
from meshnet.features.docker.networks import NetworkStore
from meshnet.features.docker.requests import check_request
from meshnet.features.docker.restarter import ContainerRestarter
from meshnet.features.docker.standby import (
    SOCKET,
    STATIC_RESPONSES,
    UNAVAILABLE,
    build_error,
    evict_standby,
)
from meshnet.features.docker.standby_launcher import TransientStandby, is_systemd_service
from meshnet.features.endpoints import endpoints_of
from meshnet.features.ipam import Addresses, AddressInUse
from meshnet.http.messages import Request
from meshnet.http.server import HttpServer
from meshnet.http.unix import bind_unix

Method = Callable[[Mapping[str, Any]], Awaitable[object]]

_log = logging.getLogger("meshnet")


@contextlib.asynccontextmanager
async def run_feature(node: Node) -> AsyncIterator[Parts]:
    """Serve the Docker plugin socket while the feature runs. Raises ListenError on failure."""
    get_local_containers(node.mesh).set_followed("docker", True)  # This precedes the first query.
    hooks = await node.shared(provide_attach_hooks).start()
    ipam_driver = IpamDriver(node)
    store = NetworkStore(node.mesh.state)
    networks = NetworkDriver(node, ipam_driver, store, hooks)
    restarter = ContainerRestarter(node.mesh.troubles)
    # Unlisted methods get 404, which Docker takes as unimplemented.
    methods: dict[str, Method] = {
        name: partial(_return_static, response) for name, response in STATIC_RESPONSES.items()
    } | {
        "IpamDriver.RequestPool": ipam_driver.request_pool,
        "IpamDriver.RequestAddress": ipam_driver.request_address,
        "IpamDriver.ReleaseAddress": ipam_driver.release_address,
        "NetworkDriver.CreateNetwork": networks.create_network,
        "NetworkDriver.DeleteNetwork": networks.delete_network,
        "NetworkDriver.CreateEndpoint": networks.create_endpoint,
        "NetworkDriver.Join": networks.join,
        "NetworkDriver.DeleteEndpoint": networks.delete_endpoint,
    }

    async def work() -> None:
        node.mesh.troubles.follow("docker.options", networks.iter_troubles)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(restarter.run())
            tasks.create_task(store.sync_once())
            tasks.create_task(networks.watch_version())
            if not is_systemd_service():
                tasks.create_task(_keep_standby(store))
            ports = await node.shared(provide_ports).started()
            addresses = (await ipam_driver.start_ipam()).addresses
            endpoints = await node.shared(endpoints_of).start()
            docker_running = ipam_driver.docker_running
            tasks.create_task(
                LeaseCollector(ports, addresses, docker_running, ipam_driver.started_at).run()
            )
            watcher = (await node.shared(provide_runtime_watcher).start()).docker
            metadata = MetadataUpdater(
                ports, addresses, endpoints, hooks, watcher, docker_running, node.settings[DOMAIN]
            )
            tasks.create_task(metadata.run())
            tasks.create_task(_request_shares(store, addresses))
            record = partial(ipam_driver.former_addresses.record, addresses)
            with watcher.inspected.subscribe(record):
                while True:
                    previewer = await networks.starting.get()
                    tasks.create_task(previewer.poll_until_admitted(watcher.request_slots))

    server = HttpServer(
        {
            ("POST", f"/{name}"): partial(_handle_request, each, restarter)
            for name, each in methods.items()
        }
    )
    await server.start(_bind_plugin_socket())
    try:
        yield Parts(
            routes={("POST", NETWORK_ROUTE): ipam_driver.get_network_parameters}, work=work()
        )
    finally:
        # The standby binds the path as soon as the server has stopped.
        await asyncio.to_thread(SOCKET.unlink, missing_ok=True)
        await server.stop()


async def _request_shares(store: NetworkStore, addresses: Addresses) -> None:
    for subnet in await store.list_subnets():
        addresses.request_share(subnet)


def _bind_plugin_socket() -> socket.socket:
    """Take the plugin socket over from the standby, or bind it anew. Raises ListenError."""
    bind = partial(bind_unix, SOCKET, "Docker plugin", "remove --docker")
    evict_standby(SOCKET)
    try:
        return bind()
    except ListenError:  # A standby that starts at the same time may have bound it meanwhile.
        evict_standby(SOCKET)
        return bind()


async def _keep_standby(store: NetworkStore) -> NoReturn:
    """Keep a standby ready while Docker has a mesh network; otherwise it never calls the plugin."""
    standby = TransientStandby()
    while True:
        store.changed.clear()
        try:
            await asyncio.to_thread(standby.start if await store.has_networks() else standby.stop)
        except OSError as error:
            _log.warning("Docker standby not started", extra={"reason": reason_of(error)})
        await store.changed.wait()


async def _return_static(response: object, _request: Mapping[str, Any]) -> object:
    return response


async def _handle_request(
    method: Method, restarter: ContainerRestarter, request: Request
) -> object:
    name = request.path.removeprefix("/")
    try:
        body = json.loads(request.body or b"{}") or {}
        check_request(name, body)
        return await method(body)
    except ValidationError as error:
        reason = f"malformed request from Docker: invalid body: {error}"
    except (TimeoutError, StateError) as error:  # Peers are unreachable, or the disk is full.
        reason = f"{UNAVAILABLE}: {error}"
        restarter.request_scan()
    except AddressInUse as error:
        reason = f"{error}: see `meshnet ipam show` on that host"
    except (MeshError, OSError, ValueError) as error:
        reason = str(error)
    except Exception as error:
        _log.exception("request failed", extra={"text": request.path})
        return build_error(name, f"bug in meshnet: {reason_of(error)}; see the node's log")
    _log.info("Docker request rejected", extra={"text": request.path, "reason": reason})
    return build_error(name, reason)
