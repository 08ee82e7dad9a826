"""Programs on the other systems work with Linux peers, and learn what needs Linux."""

import asyncio
import re
import signal
import socket
import subprocess
from contextlib import AsyncExitStack, asynccontextmanager
from subprocess import DEVNULL, PIPE

import pytest

from meshnet import TEXT, __version__
from support.local_mesh import local_mesh
from support.polling import until
from support.tree import ROOT

pytestmark = pytest.mark.timeout(300)

REPLICA = """
import asyncio, sys
from meshnet import TEXT, FileState, Mesh, MeshConfig

async def main(peer, token, *keys):
    with FileState("state") as state:
        config = MeshConfig(listen="127.0.0.1:0", peers=[peer], token=token)
        async with Mesh(config, state=state) as mesh:
            shared = await mesh.map("shared", TEXT, allow_offline=not keys, timeout_s=60)
            for key in keys:
                await shared.put(key, "line one\\nline two\\x1a")
            print(mesh.name, ascii(dict(sorted(shared.items()))), flush=True)
            await asyncio.Event().wait()

asyncio.run(main(*sys.argv[1:]))
"""
WAITING_PROGRAMS = {
    "asyncio": """
async def main():
    async with meshnet.Mesh(config) as mesh:
        await mesh.wait_connected(timeout_s=60)
        print(mesh.name, flush=True)
        await asyncio.Event().wait()
asyncio.run(main())
""",
    "blocking": """
with meshnet.sync.Mesh(config) as mesh, mesh.read("never") as messages:
    mesh.wait_connected(timeout_s=60)
    print(mesh.name, flush=True)
    next(messages)
""",
}
LINUX_FEATURES = """
import asyncio, meshnet, meshnet.client, meshnet.vxlan
from meshnet import *
from meshnet.types import *

async def main():
    config = MeshConfig(listen="127.0.0.1:0")
    marked = Mesh(config)
    marked.socket_mark = 1
    async with Mesh(config) as mesh:
        for use in (
            lambda: __import__("meshnet.tap"),
            lambda: __import__("meshnet.ovs"),
            lambda: meshnet.vxlan.open_fast_path(mesh),
            lambda: join(config).__aenter__(),
            lambda: sync.join(config),
            lambda: HelperProcess(["true"], name="helper").__aenter__(),
            lambda: mesh.use_workers(2, print),
            marked.start,
            meshnet.client.Client,
        ):
            try:
                await use()
            except errors.PlatformError as error:
                print(error)

asyncio.run(main())
"""


@asynccontextmanager
async def start(*command, cwd):
    process = await asyncio.create_subprocess_exec(
        *command, cwd=cwd, stdin=DEVNULL, stdout=PIPE, stderr=PIPE
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def read_line(process):
    line = await process.stdout.readline()
    assert line, (await process.stderr.read()).decode()
    return line.decode().strip()


def run(*command):
    return subprocess.run(command, stdin=DEVNULL, capture_output=True, text=True, check=False)


def test_readme_example_runs_as_typed(python, tmp_path, monkeypatch):
    readme = (ROOT / "README.md").read_text()
    (tmp_path / "share.py").write_text(re.search(r"```python\n(.*?)```", readme, re.S)[1])
    variable, generator = re.search(r"^export (\w+)=\$\(python -c '(.*)'\)", readme, re.M).groups()
    monkeypatch.setenv(variable, run(*python, "-c", generator).stdout.strip())
    commands = "\n".join(re.findall(r"^python (share\.py [^&\n]*)", readme, re.M))
    with socket.create_server(("127.0.0.1", 0)) as a, socket.create_server(("127.0.0.1", 0)) as b:
        for port, free in (("7001", a), ("7002", b)):
            commands = commands.replace(f":{port}", f":{free.getsockname()[1]}")

    async def test():
        async with AsyncExitStack() as stack:
            for command in commands.splitlines():
                terminal = start(*python, *command.split(), cwd=tmp_path)
                process = await stack.enter_async_context(terminal)
                first_line = await read_line(process)
            lines = first_line, await read_line(process)
            assert {line.split()[0] for line in lines} == {"ann", "bob"}

    asyncio.run(test())


def test_killed_member_of_a_locked_mesh_finds_its_state(python, tmp_path):
    (tmp_path / "replica.py").write_text(REPLICA)

    async def test():
        async with local_mesh() as admin:
            await admin.lock()
            shared = await admin.map("shared", TEXT)
            command = *python, "replica.py", admin.address, await admin.invite()
            async with start(*command, "key", cwd=tmp_path) as replica:
                before = await read_line(replica)
                await until(lambda: "key" in shared, timeout_s=60)
                assert before.partition(" ")[2] == ascii(dict(shared))
                async with start(*command, cwd=tmp_path) as rival:
                    assert b"in use by another node" in await rival.stderr.read()
            await until(lambda: not admin.connected_peers(), timeout_s=60)
            command = *python, "replica.py", "127.0.0.1:1", command[-1]
            async with start(*command, cwd=tmp_path) as isolated:
                assert await read_line(isolated) == before
            command = *python, "replica.py", admin.address, command[-1]
            async with start(*command, "later", cwd=tmp_path):
                await until(lambda: "later" in shared, timeout_s=60)

    asyncio.run(test())


@pytest.mark.parametrize("api", WAITING_PROGRAMS)
def test_ctrl_c_stops_a_program_gracefully(python, api, tmp_path):
    async def test():
        async with local_mesh() as linux:
            header = "import asyncio, meshnet\n"
            header += (
                f"config = meshnet.MeshConfig(listen='127.0.0.1:0', peers=['{linux.address}'])"
            )
            (tmp_path / "waiting.py").write_text(header + WAITING_PROGRAMS[api])
            async with start(*python, "waiting.py", cwd=tmp_path) as program:
                await read_line(program)
                await linux.wait_connected(timeout_s=60)
                [peer] = linux.connected_peers()
                await linux.ping(peer)
                program.send_signal(signal.SIGINT)  # Wine turns it into CTRL_C_EVENT.
                _, errors = await program.communicate()
            assert errors.split()[-1] == b"KeyboardInterrupt"
            assert b"Empty" not in errors
            await until(lambda: linux.has_said_goodbye(peer), timeout_s=60)

    asyncio.run(test())


def test_linux_features_say_so_in_one_line(python):
    done = run(*python, "-c", LINUX_FEATURES)
    assert done.stderr == ""
    assert ["needs Linux" in line for line in done.stdout.splitlines()] == [True] * 9


def test_command_line_has_only_its_version_and_help(python):
    assert run(*python, "-m", "meshnet", "--version").stdout == f"meshnet, version {__version__}\n"
    assert run(*python, "-m", "meshnet", "--help").stdout.startswith("Usage: meshnet")
    plugin = "from meshnet.features.netavark.plugin import main; main()"
    for arguments in (("-m", "meshnet", "status"), ("-m", "meshnet.node"), ("-c", plugin)):
        done = run(*python, *arguments)
        [line] = done.stderr.splitlines()
        assert (done.returncode, "need Linux" in line) == (1, True)
