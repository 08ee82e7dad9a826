"""Tests of `meshnet lock`, `invite`, `members`, `evict` and `promote`, and of their routes."""

import asyncio
import json
import os
import pty
import re
import select
import shlex
import subprocess
import sys
import termios
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, suppress
from functools import wraps
from ipaddress import ip_interface
from pathlib import Path
from typing import Any

import attrs
import pytest

from meshnet import Mesh, generate_recovery_key
from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.features import members
from meshnet.features.kubernetes import NODE_NAME
from meshnet.http import server
from meshnet.ids import TRANSIENT
from meshnet.settings.core import ADDRESS
from meshnet.testing import MemoryState
from meshnet.wire.tokens import Token, format_token
from support.cli import run_cli
from support.local_mesh import local_mesh, stop_without_leaving
from support.local_node import run_local_node
from support.node_process import environment, get, node_command
from support.polling import block_until, until

PSK = bytes(range(32))
KEY, OWNER = generate_recovery_key()


class Site:
    """Meshes in this process, each with a local API, by nickname."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self.meshes: dict[str, Mesh] = {}
        self._directory = directory
        self._stack = stack

    async def add(self, name: str, settings: Any = None, **config: Any) -> Mesh:
        """Start a host that dials the first one."""
        mesh = local_mesh(*list(self.meshes.values())[:1], **{"nickname": name, **config})
        self.meshes[name] = await self._stack.enter_async_context(mesh)
        node = run_local_node(mesh, self._directory / name, [members.FEATURE], settings or {})
        await self._stack.enter_async_context(node)
        return mesh

    async def lock(self, *names: str) -> None:
        """Lock a mesh on the admin "a", and admit ``names`` with one reusable token."""
        admin = await self.add("a")
        await admin.lock(KEY)
        token = await admin.invite(uses=None)
        for name in names:
            await self.add(name, token=token)
        await self.connect()

    async def connect(self) -> None:
        for mesh in self.meshes.values():
            await mesh.wait_connected(len(self.meshes) - 1, timeout_s=30)

    async def run(self, name: str, *words: str, stdin: str = "", status: int = 0) -> Any:
        done = await asyncio.to_thread(
            run_cli, *words, "--api", self._directory / name, stdin=stdin
        )
        assert done.returncode == status, done
        return json.loads(done.stdout) if "--json" in words else done

    async def call(self, name: str, method: str, path: str, /, **body: Any) -> Any:
        """Return a route's response, or else its error code."""
        try:
            return await asyncio.to_thread(Client(self._directory / name).call, method, path, body)
        except ApiError as error:
            return error.code


@asynccontextmanager
async def open_site(directory: Path) -> AsyncIterator[Site]:
    async with asyncio.timeout(90), AsyncExitStack() as stack:
        yield Site(directory, stack)


def in_event_loop(test: Any) -> Any:
    return wraps(test)(lambda **fixtures: asyncio.run(test(**fixtures)))


def get_roles(mesh: Mesh) -> dict[str, str]:
    return {row["nickname"]: row["role"] for row in mesh.members()["members"]}


@in_event_loop
async def test_single_host_locks_with_the_key_that_it_prints_once(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site:
        mesh = await site.add("a")
        output = (await site.run("a", "lock")).stdout
        assert output.count("meshnet-recovery-") == 1
        assert mesh.members()["owner"] in output
        assert (mesh.is_locked, get_roles(mesh)) == (True, {"a": "admin"})
        await site.run("a", "promote", "a", stdin=output)
        assert "meshnet-recovery-" not in (await site.run("a", "lock", status=1)).stdout


@in_event_loop
async def test_key_is_printed_before_the_node_locks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lock_and_fail(self: Mesh, *args: Any, **options: Any) -> None:
        await lock(self, *args, **options)
        raise ApiError("the response is lost")

    lock = Mesh.lock
    monkeypatch.setattr(Mesh, "lock", lock_and_fail)
    async with open_site(tmp_path) as site:
        mesh = await site.add("a")
        printed = await site.run("a", "lock", "--json", status=1)
        await mesh.promote("a", printed["recovery_key"])


@in_event_loop
async def test_open_mesh_with_peers_gets_no_recovery_key(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site:
        await site.add("a")
        await site.add("b")
        await site.connect()
        done = await site.run("a", "lock", status=1)
        assert (done.stdout, "password" in done.stderr) == ("", True)


@in_event_loop
async def test_migration_needs_the_key_prepared_peers_and_a_confirmation(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site:
        a, b = await site.add("a", psk=PSK), await site.add("b", psk=PSK)
        await site.connect()
        await site.run("a", "lock", "--force", status=1)
        printed = await site.run("a", "lock", "--json")
        key, owner = printed["recovery_key"], printed["owner"]
        assert [row["nickname"] for row in printed["unprepared"]] == ["b"]
        assert a.members()["owner"] == ""
        await a.reload(attrs.evolve(a.config, owner=owner))
        await site.run("a", "lock", "--yes", stdin=key, status=1)
        await b.reload(attrs.evolve(b.config, owner=owner))
        await site.run("a", "lock", "--yes", status=1)
        wrong = await site.run("a", "lock", stdin=KEY, status=1)
        assert (wrong.stdout, owner in wrong.stderr) == ("", True)
        await site.run("a", "lock", "--yes", stdin=KEY, status=1)
        assert str(b.name) in (await site.run("a", "lock", stdin=key, status=1)).stdout
        assert not a.is_locked
        result = await site.run("a", "lock", "--yes", "--json", stdin=key)
        assert ([row["nickname"] for row in result["admitted"]], result["unconfirmed"]) == (
            ["b"],
            [],
        )
        assert "recovery_key" not in result
        assert (b.is_locked, get_roles(b)) == (True, {"a": "admin", "b": "member"})


@in_event_loop
async def test_lock_admits_no_peer_that_joined_after_the_listing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check_and_add_peer(self: Mesh) -> Any:
        rows = await check_peers(self)
        await site.add("late", psk=PSK, owner=OWNER)
        await site.connect()
        return rows

    check_peers = Mesh.check_peers
    monkeypatch.setattr(Mesh, "check_peers", check_and_add_peer)
    async with open_site(tmp_path) as site:
        a = await site.add("a", psk=PSK, owner=OWNER)
        await site.add("unprepared", psk=PSK)
        await site.connect()
        await site.run("a", "lock", "--yes", "--force", stdin=KEY)
        assert get_roles(a) == {"a": "admin", "unprepared": "member"}


@in_event_loop
async def test_invite_prints_the_addresses_and_options_of_the_mesh(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site:
        settings = {ADDRESS.name: (ip_interface("10.9.0.1/24"),)}
        advertise = ("localhost:6783", "127.0.0.2")
        mesh = await site.add("a", settings, network="my net", mtu=1300, advertise=advertise)
        await mesh.lock()
        _, token, *words = shlex.split((await site.run("a", "invite")).stdout)
        assert token.startswith("meshnet-token-")
        assert words == [
            *("|", "meshnet", "install", "localhost", mesh.address.replace(".1:", ".2:")),
            *("--address=10.9.0.0/24", "--network=my net", "--mtu=1300"),
        ]
        result = await site.run("a", "invite", "--expires=never", "--uses=unlimited", "--json")
        rows = {row["id"]: row for row in (await site.run("a", "members", "--json"))["invitations"]}
        assert result["id"] in (await site.run("a", "members")).stdout
        assert (rows[result["id"]]["expires_at"], rows.pop(result["id"])["uses"]) == (None, None)
        assert [(row["uses"], bool(row["expires_at"])) for row in rows.values()] == [(1, True)]
        await site.run("a", "evict", "--invitation", result["id"])
        for option in ("--uses=-1", "--uses=many", "--expires=1", "--expires=soon"):
            await site.run("a", "invite", option, status=2)
        for option in ("--uses=0", "--expires=0s"):
            await site.run("a", "invite", option, status=1)
        assert mesh.members()["invitations"] == list(rows.values())


@in_event_loop
async def test_evict_lists_the_kept_hosts_and_reports_a_missing_confirmation(
    tmp_path: Path,
) -> None:
    async with open_site(tmp_path) as site:
        await site.lock("b", "c", "d", "e")
        a, e = site.meshes["a"], site.meshes["e"].name
        await site.run("a", "evict", status=2)
        await site.run("a", "evict", "--invitation=x", "--keep-invitation", status=2)
        result = await site.run("a", "evict", "b", "--keep-invitation", "--json")
        assert (result["invitations"], result["kept"]) == ([], [])
        await stop_without_leaving(site.meshes["e"])
        await until(lambda: e not in a.connected_peers())
        done = await site.run("a", "evict", "c", status=3)
        assert re.findall(r"^  (\w) ", done.stdout, re.M) == ["d", "e"]
        assert e.short in done.stderr
        assert get_roles(site.meshes["d"]).keys() == {"a", "d", "e"}
        assert a.members()["invitations"] == []


@in_event_loop
async def test_recovery_key_comes_from_stdin_or_a_file_in_any_editors_format(
    tmp_path: Path,
) -> None:
    async with open_site(tmp_path) as site:
        await site.lock("b")
        file, text = tmp_path / "key", f"\r\n\r\n{KEY}\r\n\r\n"
        for content in (
            text.encode("utf-8-sig"),
            text.encode("utf-16"),
            f"{KEY[:40]}\n{KEY[40:]}".encode(),
        ):
            file.write_bytes(content)
            await site.run("b", "promote", "b", "--recovery-key-file", str(file))
        done = await site.run("b", "promote", "b", "--recovery-key-file", KEY, status=2)
        assert KEY not in done.stderr
        await site.run("b", "evict", "a", status=1)
        await site.run("b", "evict", "a", stdin=generate_recovery_key().secret, status=1)
        await site.run("b", "evict", "a", stdin=f"\ufeff{text}")
        assert get_roles(site.meshes["b"]) == {"b": "admin"}


@in_event_loop
async def test_promote_rejects_an_unknown_host_before_it_reads_the_key(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site:
        await site.lock()
        assert "stranger" in (await site.run("a", "promote", "stranger", status=1)).stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    "secret", [KEY, format_token(Token(bytes(32), bytes(32)))], ids=["key", "token"]
)
def test_no_command_quotes_a_secret_argument(secret: str) -> None:
    for words in (("promote", "b"), ("evict",), ("connect",), ("status", "--host")):
        done = run_cli(*words, secret)
        assert (done.returncode, secret[-20:] in done.stdout + done.stderr) == (2, False)
    done = run_cli("run", "--label", secret, "true")
    assert (done.returncode, secret[-20:] in done.stderr) == (2, False)


@in_event_loop
async def test_routes_return_the_codes_of_membership_errors(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site:
        await site.lock("b")
        for code, host, route, body in [
            ("not_admin", "b", "invite", {}),
            ("already_locked", "a", "lock", {"recovery_key": KEY}),
            ("bad_request", "a", "lock", {}),
            ("bad_request", "a", "lock", {"recovery_key": KEY, "peers": ["b"]}),
            ("unknown_member", "a", "evict", {"hosts": ["z"]}),
            ("wrong_recovery_key", "b", "promote", {"member": "b", "recovery_key": "x"}),
        ]:
            assert await site.call(host, "POST", f"/v1/members/{route}", **body) == code


@in_event_loop
async def test_only_a_privileged_local_client_makes_an_admin_sign(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_site(tmp_path) as site:
        await site.lock("b")
        roster = site.meshes["a"].members()
        paths = [f"/v1/members/{name}" for name in ("check", "lock", "invite", "evict", "promote")]
        for path in paths:
            assert await site.call("b", "POST", f"{path}?host=a") == "forbidden"
            assert await site.call("b", "GET", path, host="a") == "method_not_allowed"
        monkeypatch.setattr(server, "read_credentials", lambda _connection: (54321, 0))
        for path in paths:
            assert await site.call("a", "POST", path) == "forbidden"
        assert await site.call("a", "GET", "/v1/members") == roster


@in_event_loop
async def test_kubernetes_node_refuses_to_lock(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site:
        mesh = await site.add("a", {NODE_NAME.name: "node-1"})
        assert (await site.run("a", "lock", status=1)).stdout == ""
        assert await site.call("a", "POST", "/v1/members/lock", recovery_key=KEY) == "conflict"
        assert not mesh.is_locked


@in_event_loop
async def test_slow_members_do_not_time_a_route_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check_slowly(_self: Mesh) -> list[object]:
        await asyncio.sleep(0.3)
        return []

    async with open_site(tmp_path) as site:
        await site.add("a")
        await site.call("a", "POST", "/v1/members/check")  # This imports the handler.
        monkeypatch.setattr(Mesh, "check_peers", check_slowly)
        monkeypatch.setattr(server, "HANDLER_TIMEOUT_S", 0.2)
        monkeypatch.setattr("meshnet.aio.tasks.preload_module", lambda _name: asyncio.sleep(0))
        assert await site.call("a", "POST", "/v1/members/check") == {"peers": []}


@pytest.mark.slow
@in_event_loop
async def test_no_member_poses_under_another_members_nickname(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site:
        await site.lock("victim")
        a, victim = site.meshes["a"], site.meshes["victim"].name
        token, state = await a.invite(uses=None), MemoryState()
        async with local_mesh(a, nickname="renamed", token=token, state=state) as before:
            await before.wait_connected()
        state = state.next_life()
        renamed = await site.add("renamed", nickname="victim", token=token, state=state)
        programs = [
            await site.add(f"program-{n}", nickname=nickname, token=token, capabilities=TRANSIENT)
            for n, nickname in enumerate(("victim", "worker", str(victim)))
        ]
        await site.connect()
        assert a.find_peers("victim") == a.find_peers(str(victim)) == [victim]
        assert a.find_peers("renamed") == [renamed.name]
        assert a.find_peers("worker") == [programs[1].name]
        report = a.report()
        for key, rows in (("name", report["peers"]), ("peer", report["connections"])):
            assert [row[key] for row in rows if row["nickname"] == "victim"] == [str(victim)]
        assert a.explain(renamed.name)["nickname"] == "renamed"


def test_life_cycle_of_a_locked_mesh_of_node_processes(tmp_path: Path) -> None:
    def start(name: str, *options: str) -> subprocess.Popen[bytes]:
        command = node_command(tmp_path / name, "--nickname", name, "--log-level=debug", *options)
        log = stack.enter_context((tmp_path / f"{name}.log").open("w"))
        process = stack.enter_context(subprocess.Popen(command, stderr=log, env=environment()))
        stack.callback(process.terminate)
        block_until(lambda: Client(tmp_path / name / "api.sock").answers, timeout_s=60)
        return process

    def run(name: str, *words: str, status: int = 0) -> str:
        done = run_cli(*words, "--api", tmp_path / name / "api.sock")
        assert done.returncode == status, done
        return done.stdout

    with ExitStack() as stack:
        start("a", "--metrics=127.0.0.1:0")
        client = Client(tmp_path / "a/api.sock")
        block_until(lambda: client.report()["ready"])
        assert "membership" not in client.report()
        assert "ROLE" not in run("a", "peers")
        key = json.loads(run("a", "lock", "--json"))["recovery_key"]
        _, token, _, _, _, address = shlex.split(run("a", "invite"))
        events = stack.enter_context(closing(client.follow("/v1/events")))
        next(events)
        (tmp_path / "token").touch(0o600)
        (tmp_path / "token").write_text(token)
        b = start("b", f"--token-file={tmp_path / 'token'}", address)
        [name] = next(each for each in events if each.name == "members_changed").value["joined"]
        block_until(lambda: sum(row["reachable"] for row in client.report()["peers"]) == 2)

        assert {row["nickname"]: row["role"] for row in client.report()["peers"]} == {
            "a": "admin",
            "b": "member",
        }
        assert "ROLE" in run("a", "peers")
        assert re.search(r"^Membership +locked", run("b", "status", "-v"), re.M)
        assert "open-network" not in run("a", "status")
        run("a", "invite")
        served = re.search(r"metrics served addr=(\S+)", (tmp_path / "a.log").read_text())
        assert served is not None
        assert set(get(served[1], "/metrics")[2].splitlines()) >= {
            *("meshnet_locked 1.0", "meshnet_invitations_open 1.0", "meshnet_hosts_evicted 0.0"),
            *('meshnet_members{role="admin"} 1.0', 'meshnet_members{role="member"} 1.0'),
        }

        assert key not in run_at_terminal(tmp_path / "b/api.sock", key, "promote", "a")
        b.terminate()
        block_until(lambda: any(row["gone"] for row in client.report()["peers"]))
        assert f"meshnet evict {name}" in run("a", "rmpeer", "b")
        assert name[:8] in run("a", "evict", "--gone", "--force")
        assert client.report()["membership"] == {
            "locked": True,
            "role": "admin",
            "admins": 1,
            "members": 0,
            "invitations": 1,
            "evicted": 1,
        }
    for path in filter(Path.is_file, tmp_path.rglob("*")):
        assert key.encode() not in path.read_bytes(), path
        assert path.suffix != ".log" or token not in path.read_text()


def run_at_terminal(api: Path, typed: str, *words: str) -> str:
    """Run a command at a terminal, respond to its prompt, and return what the terminal shows."""
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "meshnet", *words, "--api", str(api)]
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
    # The new session has no controlling terminal, so the prompt cannot use that of the test run.
    with subprocess.Popen(command, **streams, env=environment(), start_new_session=True) as process:
        os.close(theirs)
        shown = b""
        with suppress(OSError):  # EIO means that the command has exited.
            while select.select([ours], [], [], 60)[0]:
                was_prompted, shown = b":" in shown, shown + os.read(ours, 4096)
                if b":" in shown and not was_prompted:
                    block_until(lambda: not termios.tcgetattr(ours)[3] & termios.ECHO)
                    os.write(ours, f"{typed}\n".encode())
        os.close(ours)
    assert process.returncode == 0, shown
    return shown.decode()
