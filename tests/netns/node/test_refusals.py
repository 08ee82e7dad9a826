"""Startup and connection failures: each gives a one-line error and leaks no resources."""

import contextlib
import os
import socket
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Namespace, Underlay
from netns.fixtures.tools import (
    NODE,
    PORT,
    Node,
    assert_no_traceback,
    devices,
    environment,
    get_error_line,
    list_listening_sockets,
    node_arguments,
    tcp_listener,
    udp_socket,
)
from support.matrix import deep_only
from support.prerequisites import READ_PACKAGE, require

Wrapper = Sequence[str]
PLAIN: Wrapper = ()
NOBODY = 65534


@pytest.fixture(scope="module")
def hosts() -> Iterator[list[Namespace]]:
    with Underlay(2) as underlay:
        yield underlay.hosts


@pytest.fixture
def host(hosts: list[Namespace]) -> Iterator[Namespace]:
    """Yield a host, and assert afterwards that the test left no device or socket on it."""
    [one, _] = hosts
    yield one
    assert devices(one) == {"lo", "eth0"}
    assert list_listening_sockets(one) == ""


def get_startup_error(
    host: Namespace,
    directory: Path,
    *options: str,
    wrapper: Wrapper = PLAIN,
    statuses: tuple[int, ...] = (1,),
) -> str:
    """Return a node's startup error line, and assert that it left no device or socket behind."""
    before = devices(host), list_listening_sockets(host)
    command = [*wrapper, *NODE, *node_arguments(directory), *options]
    line = get_error_line(host.run("env", "-i", *list_environment(), *command), *statuses)
    assert (devices(host), list_listening_sockets(host)) == before
    return line


def list_environment() -> list[str]:
    return [f"{key}={value}" for key, value in environment().items()]


# Rejection by the remote peer.


@pytest.mark.parametrize(
    ("ours", "theirs", "reason"),
    [
        (["--password", "a"], ["--password", "b"], "wrong password"),
        (["--password", "a"], [], "wrong password"),
        (["--network", "a"], ["--network", "b"], "other network"),
    ],
    ids=["other password", "no password", "other network"],
)
def test_both_ends_report_why_the_handshake_failed(
    hosts: list[Namespace], scratch: Path, ours: list[str], theirs: list[str], reason: str
) -> None:
    one, two = hosts
    dialled = f"{Underlay.ipv4(1)}:{PORT}"
    with (
        Node(one, scratch / "1", "--no-tap", *ours) as listener,
        Node(two, scratch / "2", "--no-tap", *theirs, Underlay.ipv4(1)) as dialler,
    ):
        row = dialler.connection(lambda row: row["state"] == "failed")
        assert row["address"] == dialled
        assert reason in row["reason"]
        assert row["peer"] == ""
        assert reason in find_link_refused_line(dialler)
        assert reason in find_link_refused_line(listener)
        for node in (listener, dialler):
            assert [peer["name"] for peer in node.report()["peers"]] == [node.report()["name"]]
            assert_no_traceback(node.log_text())


def find_link_refused_line(node: Node) -> str:
    [line] = [text for text in node.log_text().splitlines() if "link refused" in text]
    return line


@pytest.mark.parametrize(
    "own", [Underlay.ipv4(1), f"[{Underlay.ipv6(1)}]", "127.0.0.1", "[::1]"], ids=str
)
def test_own_address_as_target_is_reported_and_not_redialled(
    hosts: list[Namespace], scratch: Path, own: str
) -> None:
    with Node(hosts[0], scratch / "1", "--no-tap", own) as node:
        row = node.connection(lambda row: row["state"] == "ourselves")
        assert "own address" in row["reason"]
        # The node is both ends of this link, but logs it only once.
        [line] = [text for text in node.log_text().splitlines() if "own address" in text]
        assert own.strip("[]") in line
        assert "link refused" not in node.log_text()


def test_copied_state_directory_is_reported_at_both_ends(
    hosts: list[Namespace], scratch: Path
) -> None:
    with Node(hosts[0], scratch / "1", "--no-tap") as one:
        copy = scratch / "2" / "state"
        copy.mkdir(parents=True)
        for name in ("identity", "life.json"):
            source = one.directory / "state" / name
            (copy / name).write_bytes(source.read_bytes())
            (copy / name).chmod(0o600)
        with Node(hosts[1], scratch / "2", "--no-tap", Underlay.ipv4(1)) as two:
            row = two.connection(lambda row: row["state"] == "failed")
            assert "same identity" in row["reason"]
            assert "same identity" in find_link_refused_line(one)


# Ports.


@pytest.mark.parametrize("kind", ["TCP", "UDP"])
@pytest.mark.parametrize("address", ["0.0.0.0", "::"])
def test_port_in_use_is_rejected(host: Namespace, scratch: Path, kind: str, address: str) -> None:
    bind: Callable[[Namespace, str, int], socket.socket]
    bind = tcp_listener if kind == "TCP" else udp_socket
    with bind(host, address, PORT):
        line = get_startup_error(host, scratch, "--no-tap")
    assert f"{kind} " in line
    assert "in use" in line
    assert str(PORT) in line


def test_non_local_listen_address_is_rejected(host: Namespace, scratch: Path) -> None:
    line = get_startup_error(host, scratch, "--no-tap", "--listen", Underlay.ipv4(2))
    assert Underlay.ipv4(2) in line
    assert "not local" in line


# Options: one case of each kind. unit/settings/test_refused_options.py covers the rest.


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--nonsense"], "--nonsense"),
        (["--mtu", "100"], "mtu 100"),
        (["--address", "10.0.0.0/24"], "--address '10.0.0.0/24'"),
    ],
    ids=" ".join,
)
def test_invalid_option_exits_with_status_2(
    host: Namespace, scratch: Path, options: list[str], expected: str
) -> None:
    assert expected in get_startup_error(host, scratch, *options, statuses=(2,))


def test_missing_password_file_exits_with_status_1(host: Namespace, scratch: Path) -> None:
    """The file may appear later, so a restart can succeed, unlike after a usage error."""
    options = ("--password-file", "/nonexistent")
    assert "/nonexistent" in get_startup_error(host, scratch, *options, statuses=(1,))


# The TAP device.


def build_mount_wrapper(mount: str) -> Wrapper:
    """Return a command prefix that runs ``mount`` in a new mount namespace first."""
    return ("unshare", "--mount", "sh", "-ec", f'{mount}; exec "$@"', "sh")


def test_missing_tun_device_is_reported(host: Namespace, scratch: Path) -> None:
    # Emulate the /dev of a container that lacks the device.
    dev = scratch / "dev"
    dev.mkdir()
    device_names = ("null", "zero", "random", "urandom")
    binds = [f"touch {dev}/{name}; mount --bind /dev/{name} {dev}/{name}" for name in device_names]
    mount = "; ".join([f"mount -t tmpfs none {dev}", *binds, f"mount --move {dev} /dev"])
    line = get_startup_error(host, scratch, wrapper=build_mount_wrapper(mount))
    assert "/dev/net/tun" in line
    assert "--no-tap" in line


def test_no_tap_node_needs_no_tun_device(host: Namespace, scratch: Path) -> None:
    wrapper = build_mount_wrapper("mount -t tmpfs none /dev/net")
    command = [*wrapper, *NODE, *node_arguments(scratch), "--no-tap"]
    process = host.start(*command)
    try:
        node = Node(host, scratch)
        node.process = process
        node.wait_up()
    finally:
        process.terminate()
        assert process.wait(10) == 0


def test_missing_cap_net_admin_is_reported(host: Namespace, scratch: Path) -> None:
    wrapper = ("setpriv", "--bounding-set=-net_admin", "--inh-caps=-net_admin")
    line = get_startup_error(host, scratch, wrapper=wrapper)
    assert "CAP_NET_ADMIN" in line
    assert "--no-tap" in line


def test_fast_path_needs_exactly_cap_net_admin_and_cap_net_raw(
    host: Namespace, scratch: Path
) -> None:
    options = ("--fastpath", "vxlan")
    capabilities = "-all,+net_admin"
    insufficient = ("setpriv", f"--bounding-set={capabilities}", f"--inh-caps={capabilities}")
    assert "CAP_NET_RAW" in get_startup_error(host, scratch, *options, wrapper=insufficient)
    sufficient = (
        "setpriv",
        f"--bounding-set={capabilities},+net_raw",
        f"--inh-caps={capabilities},+net_raw",
    )
    node = Node(host, scratch, *options)
    node.process = host.start(*sufficient, *NODE, *node_arguments(scratch), *options)
    node.wait_up()
    assert "mesh0-vx4" in devices(host)
    assert node.stop() == 0


@pytest.fixture
def as_nobody() -> Wrapper:
    wrapper = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups")
    require("a project and a Python that the user nobody can read", *wrapper, *READ_PACKAGE)
    return wrapper


def test_non_root_user_cannot_create_a_tap(host: Namespace, as_nobody: Wrapper) -> None:
    with tempfile.TemporaryDirectory(prefix="netns-") as directory:
        os.chown(directory, NOBODY, NOBODY)
        line = get_startup_error(host, Path(directory), wrapper=as_nobody)
    assert "permission" in line
    assert "--no-tap" in line


def test_non_root_user_can_run_a_no_tap_node(host: Namespace, as_nobody: Wrapper) -> None:
    with tempfile.TemporaryDirectory(prefix="netns-") as directory:
        os.chown(directory, NOBODY, NOBODY)
        node = Node(host, Path(directory))
        command = [*as_nobody, *NODE, *node_arguments(Path(directory)), "--no-tap"]
        node.process = host.start(*command)
        with contextlib.ExitStack() as stack:
            stack.callback(node.kill)
            node.wait_up()
            assert node.stop() == 0


@deep_only(cases=["persistent TAP"])
@pytest.mark.parametrize(
    "setup",
    ["link add mesh0 type veth peer name other", "tuntap add mesh0 mode tap", "link set eth0 up"],
    ids=["veth", "persistent TAP", "underlay NIC"],
)
def test_tap_name_in_use_is_rejected(host: Namespace, scratch: Path, setup: str) -> None:
    host.ip(setup)
    name = "mesh0" if "mesh0" in setup else "eth0"
    line = get_startup_error(host, scratch, "--tap", name)
    assert f"TAP {name}" in line
    assert "exists" in line
    assert "--tap" in line
    assert name in devices(host), "the node deleted a foreign device"
    if name == "mesh0":
        host.ip("link delete mesh0")


def test_tap_name_of_another_node_is_rejected(host: Namespace, scratch: Path) -> None:
    with Node(host, scratch / "1"):
        line = get_startup_error(host, scratch / "2", "--listen", ":6790")
        assert "TAP mesh0" in line
        assert "exists" in line


# The state directory.


def test_state_directory_of_another_node_is_rejected(host: Namespace, scratch: Path) -> None:
    with Node(host, scratch / "1", "--no-tap"):
        state = scratch / "1" / "state"
        line = get_startup_error(
            host, scratch, "--no-tap", "--listen", ":6790", "--state-dir", str(state)
        )
        assert str(state) in line
        assert "in use" in line


def test_unwritable_state_directory_is_rejected(host: Namespace, scratch: Path) -> None:
    (scratch / "file").touch()
    (scratch / "state").mkdir()
    read_only = build_mount_wrapper(f"mount -t tmpfs -o ro none {scratch}/state")
    for wrapper, state in (
        (PLAIN, "/proc/state"),
        (PLAIN, f"{scratch}/file"),
        (PLAIN, f"{scratch}/file/state"),
        (read_only, f"{scratch}/state"),
    ):
        line = get_startup_error(host, scratch, "--no-tap", "--state-dir", state, wrapper=wrapper)
        assert f"state directory {state}" in line
        assert "--state-dir" in line


def test_state_directory_on_a_full_disk_is_rejected(host: Namespace, scratch: Path) -> None:
    (scratch / "state").mkdir()
    full = (
        f"mount -t tmpfs -o size=8k none {scratch}/state; head -c 8k /dev/zero >{scratch}/state/x"
    )
    line = get_startup_error(host, scratch, "--no-tap", wrapper=build_mount_wrapper(full))
    assert f"{scratch}/state" in line
    assert "No space left" in line


# loopback/test_state_files.py covers more cases.
@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("identity", bytes(range(128, 192))),
        ("life.json", b'{"incarnation": "x", "generation": 1}'),
        ("life.json", b"\xff\xfe"),
    ],
)
def test_corrupt_state_file_is_reported_and_preserved(
    host: Namespace, scratch: Path, name: str, content: bytes
) -> None:
    damaged = scratch / "state" / name
    damaged.parent.mkdir()
    damaged.write_bytes(content)
    damaged.chmod(0o600)
    with Node(host, scratch, "--no-tap") as node:
        troubles = [(row["id"], row["about"]) for row in node.report()["troubles"]]
    assert ("state-damaged", name) in troubles
    assert Path(f"{damaged}.damaged").read_bytes() == content, "the file may be recoverable"


def test_world_readable_identity_is_rejected(host: Namespace, scratch: Path) -> None:
    with Node(host, scratch, "--no-tap") as node:
        assert node.stop() == 0
    identity = scratch / "state" / "identity"
    assert identity.stat().st_mode & 0o777 == 0o600
    identity.chmod(0o644)
    line = get_startup_error(host, scratch, "--no-tap")
    assert f"chmod 600 {identity}" in line


# The API socket.


def test_api_socket_of_a_running_node_is_rejected(host: Namespace, scratch: Path) -> None:
    with Node(host, scratch / "1", "--no-tap") as node:
        line = get_startup_error(
            host, scratch, "--no-tap", "--listen", ":6790", "--api", str(node.api)
        )
        assert str(node.api) in line
        assert "--api" in line
        assert node.is_up


def test_regular_file_at_the_api_path_is_rejected_and_preserved(
    host: Namespace, scratch: Path
) -> None:
    (scratch / "api.sock").write_text("mine")
    line = get_startup_error(host, scratch, "--no-tap")
    assert f"{scratch}/api.sock" in line
    assert "not a socket" in line
    assert (scratch / "api.sock").read_text() == "mine"


@pytest.mark.parametrize("api", ["/proc/api.sock", "/dev/null/api.sock", "/tmp/" + "x" * 200])
def test_unbindable_api_path_is_rejected(host: Namespace, scratch: Path, api: str) -> None:
    line = get_startup_error(host, scratch, "--no-tap", "--api", api)
    assert api in line
    assert "--api" in line


def test_stale_api_socket_is_replaced(host: Namespace, scratch: Path) -> None:
    with Node(host, scratch, "--no-tap") as node:
        node.kill()
        stale_ctime_ns = node.api.stat().st_ctime_ns
        node.start()
        assert node.is_up
        assert node.api.stat().st_ctime_ns != stale_ctime_ns
        assert node.api.stat().st_mode & 0o777 == 0o660
        assert node.stop() == 0


def test_unresolvable_target_is_reported_with_a_reason(
    hosts: list[Namespace], scratch: Path
) -> None:
    with Node(hosts[0], scratch, "--no-tap", "no-such-host.invalid") as node:
        row = node.connection(lambda row: bool(row["reason"]))
        assert row["state"] in ("retrying", "connecting")
        assert row["address"] == f"no-such-host.invalid:{PORT}"


def test_refused_connection_is_reported_with_a_reason(
    hosts: list[Namespace], scratch: Path
) -> None:
    with Node(hosts[0], scratch, "--no-tap", Underlay.ipv4(2)) as node:
        row = node.connection(lambda row: bool(row["reason"]))
        assert "refused" in row["reason"].lower()


@pytest.mark.parametrize("versions", [(2, 9), (0, 0)], ids=["newer", "older"])
def test_protocol_version_mismatch_is_reported(
    hosts: list[Namespace], scratch: Path, versions: tuple[int, int]
) -> None:
    with (
        tcp_listener(hosts[1], Underlay.ipv4(2), PORT) as listener,
        Node(hosts[0], scratch, "--no-tap", Underlay.ipv4(2)) as node,
    ):
        accepted, _ = listener.accept()
        with accepted:
            theirs = accepted.recv(20, socket.MSG_WAITALL)
            accepted.sendall(theirs[:8] + bytes(versions) + theirs[10:])
            # The node also sends a plaintext close record with the code OTHER_VERSION.
            received = b""
            while data := accepted.recv(1024):
                received += data
        assert received.endswith(b"\x00\x02\x02\x02")
        row = node.connection(lambda row: row["state"] == "failed")
        assert "other version" in row["reason"]
        assert "other version" in find_link_refused_line(node)
