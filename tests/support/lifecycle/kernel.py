"""Replaces what a node needs of its machine: clocks, randomness, sockets and network devices.

The replacement is permanent, so only the process of a simulation may call `install_fakes`.
"""

import asyncio
import contextlib
import hashlib
import os
import pkgutil
import random
import sys
import time
from ipaddress import ip_interface
from types import SimpleNamespace

from meshnet import features
from meshnet._util import ticks
from meshnet.aio.net.udp import UdpSocket
from meshnet.aio.stream import Stream
from meshnet.features.ipam import PORT_ID_PREFIX
from meshnet.node import run
from meshnet.testing import SeededRng
from meshnet.wire.ciphers import PREFERENCE_WITHOUT_AES
from support.lifecycle.fleet import RANGE
from support.lifecycle.host import WORKLOADS, current_host
from support.lifecycle.loop import VirtualLoop

_EPOCH_S = 1.8e9
# The other features need a kernel or a container runtime.
_FEATURES = ("ipam", "endpoints", "programs", "members")


def _do_nothing(*_, **__) -> tuple:
    return ()


async def _return_immediately(*_) -> None:
    pass


async def _wait_forever(*_) -> None:
    await asyncio.Event().wait()


class _Inert:
    """An object whose methods do nothing."""

    def __init__(self, *_) -> None:
        pass

    def __getattr__(self, _name: str):
        return _do_nothing


class _Predecessor(_Inert):
    is_replaced = False
    release_data_path = _return_immediately
    wait_for_successor = _wait_forever


class _ApiServer(_Inert):
    start = stop = _return_immediately

    def __init__(self, _mesh, _path, _reload, leave, **_) -> None:
        current_host.get().leave = leave


class _HostDevices(_Inert):
    port = None
    networks = ()
    watch_addresses = _wait_forever

    def set_allocated_addresses(self, addresses) -> None:
        current_host.get().own_addresses = addresses


def _listen(*_, **__):
    listener, udp = current_host.get().nic.listen()
    return listener, UdpSocket(udp)


def _list_attachments(_bridge: str) -> dict:
    return {
        id_: SimpleNamespace(
            id=id_.removeprefix(PORT_ID_PREFIX),
            addresses=[ip_interface((container.address, RANGE.prefixlen))],
            gateway=None,
            name_server=None,
            since=_EPOCH_S + container.since,
        )
        for id_, container in current_host.get().containers.items()
    }


_FAKES = {
    "aio.net.route_lookup:find_source_address": lambda *_, **__: current_host.get().nic.address,
    "aio.net.sockets:connect_tcp": lambda to, **_: current_host.get().nic.connect(to.host),
    "aio.net.sockets:listen": _listen,
    "linux.addresses:given_to": lambda _: list(current_host.get().own_addresses),
    "linux.attachments:list_bridge_attachments": _list_attachments,
    "linux.monitor:ChangeSocket": _Inert,
    "linux.monitor:LinkCache": _Inert,
    "linux.mounts:is_ephemeral": _do_nothing,
    "linux.routing.dependencies:list_dependencies": _do_nothing,
    "linux.routing.local_networks:list_local_networks": _do_nothing,
    "node.api.server:ApiServer": _ApiServer,
    "node.gc_tuning:tune_gc": contextlib.nullcontext,
    "node.host.cleanup:clean_up_at_start": _do_nothing,
    "node.host.cleanup:remove_host_state": _do_nothing,
    "node.host.devices:open_host_devices": _HostDevices,
    "node.host.network_state:HostNetwork": _Inert,
    "node.host.underlay_monitor:watch_underlay": _wait_forever,
    "node.host_report:find_host_troubles": _do_nothing,
    "node.takeover.predecessor:Predecessor": _Predecessor,
    "ovs.stale_tunnels:remove_tunnels": _do_nothing,
    "node.run:require_nft": lambda _: None,
    "settings.options:has_multicast": lambda: True,
    "wire.ciphers:preference_here": lambda: PREFERENCE_WITHOUT_AES,
    # Argon2id would take longer than the rest of a host's life.
    "wire.identity:psk_of_password": lambda *texts: hashlib.sha256(repr(texts).encode()).digest(),
}


def install_fakes(loop: VirtualLoop, rng: SeededRng) -> None:
    """Make all nodes of this process run on ``loop``, ``rng`` and their simulated hosts."""
    selected = [each for each in features.load() if each.name in _FEATURES]
    run.load = lambda _: (*selected, WORKLOADS)
    for reference, fake in (_FAKES | {"aio.clock:now": loop.time}).items():
        _replace_everywhere(reference, fake)
    time.monotonic = time.thread_time = time.perf_counter = loop.time
    time.time = lambda: _EPOCH_S + loop.time()
    time.time_ns = lambda: int(time.time() * 1e9)
    ticks._STARTED_AT = 0.0
    os.urandom = rng
    random.seed(rng(8))
    os.fsync = os.fdatasync = _do_nothing
    # The order of a set of subscribers must not depend on memory addresses.
    Stream.__hash__ = lambda _: 0
    sys.addaudithook(_refuse_real_access)


def _replace_everywhere(reference: str, fake: object) -> None:
    """Replace an object in its module, and in the modules that have imported it."""
    original, name = pkgutil.resolve_name(f"meshnet.{reference}"), reference.partition(":")[2]
    for module_name, module in list(sys.modules.items()):
        if module_name.startswith("meshnet.") and vars(module).get(name) is original:
            setattr(module, name, fake)


def _refuse_real_access(event: str, _arguments: tuple) -> None:
    if event in ("socket.__new__", "subprocess.Popen", "_thread.start_new_thread"):
        raise AssertionError(f"a simulated node called {event}: add a fake to {__name__}")
