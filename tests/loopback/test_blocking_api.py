"""`meshnet.sync.Mesh` with threads, signals and forks."""

import asyncio
import contextlib
import contextvars
import subprocess
import sys
import textwrap
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from meshnet import JSON, FileState, MeshConfig, sync
from meshnet.crdt import Counter, OrMap
from meshnet.errors import ConfigError, DeliveryError, ListenError, LocalProtocolError, MeshError
from meshnet.events import PeerGone, TagsChanged
from meshnet.sync.mesh import MAX_HANDLER_THREADS

TIMEOUT_S = 60
CONFIG = MeshConfig(listen="127.0.0.1:0")


@pytest.fixture
def pool():
    with ThreadPoolExecutor(MAX_HANDLER_THREADS) as executor:
        yield executor


@pytest.fixture
def mesh(pool, tmp_path):
    """A peer that closes before ``pool`` joins its threads."""
    state = FileState(tmp_path / "state")
    with contextlib.closing(state), sync.Mesh(CONFIG, state=state) as started:
        yield started


@pytest.fixture
def other(mesh):
    with sync.Mesh(MeshConfig(listen="127.0.0.1:0", peers=[mesh.address])) as started:
        started.wait_connected(timeout_s=TIMEOUT_S)
        started.wait_synced(timeout_s=TIMEOUT_S)
        yield started


def test_updates_from_many_threads_all_replicate(mesh, other, pool):
    counter, replica = mesh.channel("n", Counter), other.channel("n", Counter)
    list(pool.map(lambda _: counter.update(Counter.add, 1), range(100)))
    mesh.wait_replicated(timeout_s=TIMEOUT_S)
    replica.wait_consistent(timeout_s=TIMEOUT_S)
    assert replica.read(lambda total: total.value) == 100
    assert other.connected_peers() == other.find_peers(mesh.name.short) == [mesh.name]


def test_peer_that_leaves_is_forgotten(mesh, other):
    name = other.name
    mesh.wait_connected(timeout_s=TIMEOUT_S)
    other.leave()
    other.close()
    deadline = time.monotonic() + TIMEOUT_S
    while mesh.find_peers(name.short, gone=True):
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_key_stays_present_while_threads_overwrite_it(mesh, pool):
    cache = mesh.channel("cache", OrMap)

    def write_and_read(number):
        cache.update(OrMap.put, "key", b"%d" % number)
        return cache.get("key")

    assert all(pool.map(write_and_read, range(200)))


def test_only_a_snapshot_copies_the_map(mesh, monkeypatch):
    cache = mesh.channel("cache", OrMap)
    cache.update(OrMap.put, "key", b"old")
    snapshot = cache.snapshot()
    cache.update(OrMap.put, "key", b"new")
    with monkeypatch.context() as patch:
        patch.setattr(OrMap, "copy", None)
        patch.setattr(OrMap, "__iter__", None)
        assert (snapshot["key"], cache.get("key"), cache.get("absent")) == (b"old", b"new", None)


def test_read_refuses_to_return_live_data(mesh):
    for function in (lambda value: value, iter, OrMap.keys, OrMap.items):
        with pytest.raises(TypeError):
            mesh.channel("cache", OrMap).read(function)


def test_subscription_survives_a_timeout_and_ends_with_the_mesh(mesh, pool):
    cache = mesh.channel("cache", OrMap)
    changes = cache.changes()
    with pytest.raises(TimeoutError):
        changes.receive(timeout_s=0)
    cache.update(OrMap.put, "key", b"")
    assert next(changes).key == "key"
    rest = pool.submit(list, changes)
    mesh.close()
    assert rest.result(TIMEOUT_S) == list(changes) == []


def test_close_ends_blocked_and_racing_calls(mesh, pool):
    cache, is_blocked = mesh.channel("cache", OrMap), threading.Event()

    def read_forever():
        while True:
            cache.get("key")

    calls = [pool.submit(read_forever) for _ in range(4)] + [pool.submit(mesh.wait_synced)]
    calls.append(pool.submit(mesh.call, lambda _: is_blocked.set() or asyncio.Event().wait()))
    assert is_blocked.wait(TIMEOUT_S)
    list(pool.map(sync.Mesh.close, [mesh] * 3))
    assert all(isinstance(call.exception(TIMEOUT_S), LocalProtocolError) for call in calls)


def test_errors_reach_the_caller_and_leave_the_peer_running(mesh):
    with pytest.raises(ListenError):
        sync.Mesh(MeshConfig(listen=mesh.address))
    with pytest.raises(SystemExit):
        mesh.call(sys.exit)
    for blocking_call in (mesh.close, mesh.connected_peers):
        with pytest.raises(LocalProtocolError):
            mesh.call(lambda _, call=blocking_call: call())
    with pytest.raises(TypeError), mesh.answer("topic", asyncio.sleep):
        pass
    with mesh.answer("topic", bytes), pytest.raises(ConfigError), mesh.answer("topic", bytes):
        pass
    assert mesh.connected_peers() == []


def test_concurrent_handlers_may_block_and_call_the_api(mesh, other, pool):
    counter, barrier = mesh.channel("n", Counter), threading.Barrier(MAX_HANDLER_THREADS)

    def handle(request):
        barrier.wait(TIMEOUT_S)
        counter.update(Counter.add, 1)
        return mesh.ask(request.peer, "shout", request.payload, timeout_s=TIMEOUT_S)

    def ask(payload):
        return other.ask(mesh.name, "count", payload, timeout_s=TIMEOUT_S)

    with mesh.answer("count", handle), other.answer("shout", lambda each: each.payload.upper()):
        assert set(pool.map(ask, [b"a"] * MAX_HANDLER_THREADS)) == {b"A"}
    with pytest.raises(DeliveryError, match=DeliveryError.NOBODY):
        ask(b"")


def test_error_of_a_handler_reaches_the_client(mesh, other):
    def refuse(_):
        raise MeshError("out of stock")

    with mesh.answer("buy", refuse), pytest.raises(DeliveryError, match="out of stock"):
        other.ask(mesh.name, "buy", timeout_s=TIMEOUT_S)


def test_handler_may_close_its_mesh(mesh, other, pool):
    closed = threading.Event()
    with mesh.answer("stop", lambda _: mesh.close() or closed.set() or b""):
        pool.submit(other.ask, mesh.name, "stop", timeout_s=TIMEOUT_S)
        assert closed.wait(TIMEOUT_S)


PRELUDE = """
import asyncio, contextlib, os, signal, sys, threading, meshnet
signal.signal(signal.SIGINT, signal.default_int_handler)
mesh = meshnet.sync.Mesh(meshnet.MeshConfig(listen="127.0.0.1:0"))
cancelled = threading.Event()
async def interrupt(_):
    try:
        os.kill(os.getpid(), signal.SIGINT)
        await asyncio.Event().wait()
    finally:
        cancelled.set()
"""
PROGRAMS = {
    "ctrl-c-cancels-a-call": """
        with mesh:
            with contextlib.suppress(KeyboardInterrupt):
                mesh.call(interrupt)
            print(cancelled.wait() and mesh.connected_peers() == [])
    """,
    "ctrl-c-cancels-the-start": """
        @contextlib.asynccontextmanager
        async def start():
            yield await interrupt(None)
        with mesh, contextlib.suppress(KeyboardInterrupt):
            meshnet.sync.Portal(start())
        print(cancelled.wait())
    """,
    "signal-handler-closes": """
        signal.signal(signal.SIGINT, lambda *_: mesh.close())
        try:
            mesh.call(interrupt)
        except meshnet.errors.LocalProtocolError:
            print(True)
    """,
    "forked-child-is-refused-and-exits-cleanly": """
        with mesh, mesh.answer("echo", lambda request: request.payload):
            if os.fork() == 0:
                try:
                    mesh.connected_peers()
                except meshnet.errors.LocalProtocolError:
                    sys.exit()
            assert os.wait()[1] == 0
            config = meshnet.MeshConfig(listen="127.0.0.1:0", peers=[mesh.address])
            with meshnet.sync.Mesh(config) as other:
                other.wait_connected(timeout_s=60)
                print(other.ask(mesh.name, "echo", b"True", timeout_s=60).decode())
    """,
    "exit-without-close": "print(True)",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_program(name):
    # Python warns about each fork of a process that has threads.
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c"]
    source = PRELUDE + textwrap.dedent(PROGRAMS[name])
    result = subprocess.run([*command, source], capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (result.returncode, result.stdout, result.stderr) == (0, "True\n", "")


def test_map_supports_assignment_deletion_and_watch(mesh, other):
    ours, theirs = mesh.map("m", JSON), other.map("m", JSON)
    changes = theirs.watch()
    with pytest.raises(TimeoutError):
        changes.receive(timeout_s=0.01)
    ours["key"] = None
    assert changes.receive(timeout_s=TIMEOUT_S) == ("key", None)
    assert (theirs["key"], list(theirs), len(theirs)) == (None, ["key"], 1)
    del theirs["key"]
    assert changes.receive(timeout_s=TIMEOUT_S).is_removal
    with pytest.raises(KeyError):
        del theirs["key"]
    theirs.put_all({"a": 1})
    assert theirs == theirs.snapshot() == {"a": 1}


@pytest.mark.parametrize(
    ("error", "expected"),
    [(None, DeliveryError), (SystemExit(0), DeliveryError), (OSError(), OSError)],
)
def test_block_fails_if_a_write_to_a_map_is_lost(mesh, error, expected):
    job = sync.Mesh(MeshConfig(listen="127.0.0.1:0", peers=[mesh.address]))
    results, gone = job.map("results"), job.events(PeerGone)
    job.wait_connected(timeout_s=TIMEOUT_S)
    mesh.close()
    gone.receive(timeout_s=TIMEOUT_S)
    results["job"] = b"done"
    with pytest.raises(expected), job, contextlib.ExitStack() as block:
        block.callback(mock.Mock(side_effect=error))
    job.close()


def test_tags_events_and_messages(mesh, other):
    events = mesh.events(TagsChanged)
    other.set_tags(role="worker")
    assert events.receive(timeout_s=TIMEOUT_S).tags == {"role": "worker"}
    [worker] = mesh.peers(role="worker")
    with other.read("jobs") as jobs:
        mesh.send(worker.name, "jobs", b"one", timeout_s=TIMEOUT_S)
        assert mesh.publish("jobs", b"all", role="worker", timeout_s=TIMEOUT_S) == 1
        assert [next(jobs).payload for _ in range(2)] == [b"one", b"all"]
        long = bytes(63 * 1024)
        mesh.send(worker.name, "jobs", long, timeout_s=TIMEOUT_S)
        assert mesh.publish("jobs", long, timeout_s=TIMEOUT_S).missed == {}
        assert [next(jobs).payload for _ in range(2)] == [long, long]
    assert list(jobs) == []
    assert mesh.publish("jobs", b"late") == 0


def test_each_handler_thread_gets_a_copy_of_the_context_of_answer(mesh, other):
    user = contextvars.ContextVar("user", default=b"unset")

    def swap(_request):
        seen = user.get()
        user.set(b"an earlier handler")
        return seen

    user.set(b"server")
    with mesh.answer("swap", swap):
        assert {other.ask(mesh.name, "swap") for _ in range(5)} == {b"server"}
