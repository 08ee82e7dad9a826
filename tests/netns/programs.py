"""Runs programs that join the overlay, as an ordinary user with a private mount namespace."""

import contextlib
import shlex
import subprocess
import sys
import textwrap

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.tools import MESHNET, PASSWORD, environment, wait_until
from support.engines import find_unpacked
from support.pages import page, python_blocks
from support.prerequisites import READ_PACKAGE, require
from support.tree import ROOT

USER = 54321
TIMEOUT_S = 60
SECRET = ("--password", PASSWORD)
RUN = (*MESHNET, "run", "--peer", Underlay.ipv4(1))
HIDE_NFT = 'mount -t tmpfs none "$(dirname "$(readlink -f "$(command -v nft)")")"'
WRAPPERS = {}
"""Scripts by name, which `start_as_user` puts before the installed programs."""
_AS_USER = f"setpriv --reuid={USER} --regid={USER} --clear-groups --pdeathsig=KILL"
# Most distributions give the device this mode, but a test machine may not.
_PROVIDE_TUN = "mount -t tmpfs none /dev/net && mknod -m 666 /dev/net/tun c 10 200"
_PROGRAM = """
import asyncio, socket, sys, meshnet
{definitions}
async def main():
    config = meshnet.MeshConfig(nickname={name!r}, peers=[{peer!r}], password={password!r})
    async with meshnet.join(config, **{options!r}) as net:
{body}
try:
    asyncio.run(main())
except meshnet.errors.MeshError as error:
    sys.exit(f"meshnet: {{error}}")
"""
SERVE = """
async def greet(reader, writer):
    writer.write(f"{net.name} {writer.get_extra_info('peername')[0].rpartition(':')[2]}".encode())
    await reader.read()
    writer.close()
servers = [await net.start_server(greet, port) for port in (80, 81)]
print(*net.addresses, flush=True)
await asyncio.Event().wait()
"""
"""The body of a program that answers `services.query_tcp` on ports 80 and 81."""


def skip_unless_user_can_run():
    """Skip the test if `USER` cannot read this checkout, or cannot create a user namespace."""
    command = *_AS_USER.split(), "unshare", "--user", *READ_PACKAGE
    require(f"a user namespace of another user that can read {ROOT}", *command)


def build_program(body, name="", *, recipes=False, **options):
    """Return the command of a Python program that runs ``body`` with the overlay as ``net``."""
    definitions = "\n".join(python_blocks(page("guides/programs.md"))) if recipes else ""
    body = textwrap.indent(textwrap.dedent(body), " " * 8)
    fields = {"name": name, "peer": Underlay.ipv4(1), "password": PASSWORD, "options": options}
    return sys.executable, "-c", _PROGRAM.format(definitions=definitions, body=body, **fields)


@contextlib.contextmanager
def start_as_user(namespace, *command, setup="true", **streams):
    """Start a command in a network namespace, after root has run the shell command ``setup``."""
    path = "/usr/bin:/bin"
    if WRAPPERS:
        path, setup = f"/usr/local/sbin:{path}", f"{setup} && mount -t tmpfs none /usr/local/sbin"
    for name, text in WRAPPERS.items():
        setup += f" && echo {shlex.quote(text)} | install /dev/stdin /usr/local/sbin/{name}"
    script = f'{_PROVIDE_TUN} && {setup} && exec {_AS_USER} env PATH={path} "$@"'
    with subprocess.Popen(
        namespace.command("unshare", "--mount", "sh", "-c", script, "-", *command),
        cwd="/",
        env=environment() | {"MESHNET_PASSWORD": PASSWORD, "HOME": "/nonexistent"},
        text=True,
        **dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE) | streams,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def run_as_user(namespace, *command, setup="true", stdin=""):
    """Run a command as `start_as_user` does, until it and its peer process have exited."""
    with start_as_user(namespace, *command, setup=setup) as process:
        stdout, stderr = process.communicate(stdin, TIMEOUT_S)
    return subprocess.CompletedProcess(command, process.returncode, stdout, stderr)


def read_output(namespace, *command, **options):
    """Return the words that a command prints, which must succeed without a warning."""
    result = run_as_user(namespace, *command, **options)
    assert (result.returncode, result.stderr) == (0, ""), result.stderr
    return result.stdout.split()


def read_words(process):
    """Return the words of a running program's next line."""
    line = process.stdout.readline()
    assert line, process.stderr.read()
    return line.split()


@contextlib.contextmanager
def run_nginx(box, directory):
    """Run nginx in a container. Port 8080 responds with "nginx" and the client's address."""
    if (program := find_unpacked("compose/usr/sbin/nginx")) is None:
        pytest.skip("not on this machine: nginx")
    kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
    paths = "".join(f"{kind}_temp_path {directory};" for kind in kinds)
    server = 'server { listen 8080; listen [::]:8080; return 200 "nginx $remote_addr"; }'
    (config := directory / "nginx.conf").write_text(
        f"daemon off; master_process off; user root; pid {directory}/nginx.pid; events {{}}\n"
        f"http {{ access_log off; {paths} {server} }}"
    )
    with box.start(str(program), "-e", "stderr", "-c", str(config)) as process:
        try:
            wait_until(lambda: ":8080" in box.run("ss", "-ltn").stdout, TIMEOUT_S, "nginx listens")
            yield
        finally:
            process.kill()
