"""The workloads. Each sets up its testbed, and then yields the results of one turn at a time.

The results map a step and a metric (``wall``, ``cpu`` or ``bytes``) to a value per unit.
"""

import itertools
import shutil

from library.testbed import PYCRDT
from support import processes

PUTS = 500


def connect(client, address, directory=None):
    """Open the client's map, and return the address at which further clients connect."""
    address = client("connect", address, directory and str(directory))
    client("open_map")
    return address


def start_writer(testbed, keys, *, is_durable=False):
    """Start the server and a client that is ready for `put_items`; return it and the address."""
    address = testbed.start_server(is_durable=is_durable)
    writer = testbed.start_client()
    address = connect(writer, address, testbed.state if is_durable else None)
    writer("prepare_items", keys)
    return writer, address


def start_replica(testbed, address):
    replica = testbed.start_client()
    connect(replica, address)
    return replica


def put(testbed, keys, is_durable=False):
    """Overwrite keys one by one, until a second process has them: a server, or else a replica."""
    writer, address = start_writer(testbed, keys, is_durable=is_durable)
    writer("put_items")
    replica = None if testbed.system.server else start_replica(testbed, address)
    for start in itertools.count(10**6, PUTS):
        results, numbers = {}, (start, start + PUTS, keys)
        with testbed.measure(results, "put", PUTS):
            writer("put_range", *numbers)
            if replica:
                replica("wait_range", *numbers)
        (replica or writer)("check_range", *numbers)
        yield results


def watch(testbed):
    """Measure the delay from a write to a watcher in another process."""
    writer, address = start_writer(testbed, 100)
    writer("put_items")
    watcher = start_replica(testbed, address)
    watcher("record_delays")
    while True:
        testbed.wait_idle()
        writer("put_timestamps", 25, 0.01)
        testbed.wait_idle()
        yield {("watch", "wall"): watcher("take_median_delay") * 1e6}


def load(testbed, keys):
    """Write all keys at once, and let a newcomer fetch them. Each turn has new processes."""
    while True:
        results = {}
        writer, address = start_writer(testbed, keys)
        before_bytes = testbed.read_rss_bytes()
        with testbed.measure(results, "put_all", keys):
            writer("put_items")
        results["put_all", "bytes"] = (testbed.read_rss_bytes() - before_bytes) / keys

        newcomer = testbed.start_client()
        newcomer("warm_up")
        before_mib = processes.rss_mib(newcomer.pid)
        with testbed.measure(results, "newcomer", keys):
            if testbed.system is PYCRDT:
                address = str(testbed.directory / "update")
                writer("save", address)
            connect(newcomer, address)
            newcomer("load")
            newcomer("get_many", 1, keys)
        results["newcomer", "bytes"] = (processes.rss_mib(newcomer.pid) - before_mib) * 2**20 / keys
        assert newcomer("count") == keys
        testbed.stop_all()
        yield results


def restart(testbed, keys):
    """Load the keys from disk in new processes, and then overwrite one."""
    client, _ = start_writer(testbed, keys, is_durable=True)
    client("put_items")
    testbed.wait_idle()
    client("close")
    testbed.stop_all()
    size_bytes = sum(each.stat().st_size for each in testbed.state.rglob("*") if each.is_file())
    saved = testbed.state.copy(testbed.directory / "saved", preserve_metadata=True)
    while True:
        results = {("restart", "bytes"): size_bytes / keys}
        client = testbed.start_client()
        client("warm_up")
        with testbed.measure(results, "restart", keys):
            connect(client, testbed.start_server(is_durable=True), testbed.state)
            client("get_many", 1, keys)
        with testbed.measure(results, "overwrite"):
            client("put_range", keys + 1, keys + 2, keys)
        assert client("count") == keys
        testbed.stop_all()
        shutil.rmtree(testbed.state)
        saved.copy(testbed.state, preserve_metadata=True)
        yield results


def get(testbed, keys):
    """Read single keys from the client's own copy."""
    client, _ = start_writer(testbed, keys)
    client("put_items")
    while True:
        results = {}
        with testbed.measure(results, "get", 10_000):
            client("get_many", 10_000, keys)
        yield results


def scan(testbed, keys):
    """Decode all items, and then count the keys repeatedly."""
    client, _ = start_writer(testbed, keys)
    client("put_items")
    assert client("count") == keys
    while True:
        results = {}
        with testbed.measure(results, "items", keys):
            assert client("iterate") == keys
        with testbed.measure(results, "len"):
            calls = client("count_repeatedly", 0.1)
        for metric in "wall", "cpu":
            results["len", metric] /= calls
        yield results


def start_receivers(testbed, count):
    """Start the server and the receivers; return the receivers and the address for a caller."""
    address = testbed.start_server()
    receivers = [testbed.start_client() for _ in range(count)]
    for receiver in receivers:
        own_address = receiver("connect", address)
        address = address or own_address
        receiver("serve")
    return receivers, address


def start_caller(testbed, address, receivers):
    caller = testbed.start_client()
    caller("connect", address)
    caller("find_receivers", receivers)
    return caller


def call(testbed, method, count, concurrency=1, receiver_count=1):
    """Make RPCs, or send messages until every receiver has read them."""
    receivers, address = start_receivers(testbed, receiver_count)
    caller = start_caller(testbed, address, receiver_count)

    def run():
        caller("repeat", method, count, concurrency)
        if method in ("send", "publish"):
            for receiver in receivers:
                receiver("wait_received", count)

    run()  # This turn opens the connections and their windows.
    while True:
        results = {}
        with testbed.measure(results, "call", count):
            run()
        yield results


def start(testbed):
    """Start a process, connect it, and make one RPC."""
    _, address = start_receivers(testbed, 1)
    while True:
        results = {}
        with testbed.measure(results, "start"):
            start_caller(testbed, address, 1)("ask_small")
        yield results
