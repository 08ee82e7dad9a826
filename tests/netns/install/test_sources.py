"""meshnet from a wheel, a git URL, a Python in a home directory, and over the last release.

Only pip uses this machine's network.
"""

import json
import os
import re
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from netns.fixtures.bare_host import COMMAND, parse_join_commands
from netns.fixtures.standing import CONTINUES, Route, Standing
from netns.fixtures.systemd import SystemdHost, find_skip_reason
from netns.fixtures.tools import assert_succeeds, run_command
from support.checkout import Checkout
from support.former_release import LAST_RELEASE, unpack_project
from support.prerequisites import require
from support.tree import ROOT

pytestmark = pytest.mark.timeout(600)
needs_systemd = pytest.mark.skipif(
    bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
)

PIP = (sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check")
SYSTEM_PYTHON = "/usr/bin/python3"
COPIED_PYTHON = "/opt/meshnet/python/bin/python3"


def create_environment(python, directory, source):
    """Install ``source`` into a new virtual environment, and return its command."""
    subprocess.run([python, "-m", "venv", "--without-pip", directory], check=True)
    subprocess.run([*PIP, "--python", directory / "bin/python", "install", source], check=True)
    return directory / "bin/meshnet"


def get_process_directory(host):
    return f"/proc/{host.check_output('systemctl show meshnet -P MainPID').strip()}"


def get_interpreter(host):
    return host.check_output(f"readlink {get_process_directory(host)}/exe").strip()


def attach(host, box):
    """Attach a namespace, whose PID the host cannot see, and return its address."""
    prefix = [f"--net=/proc/{box.pid}/ns/net" if x == "-n" else x for x in host.nsenter_prefix()]
    assert_succeeds(run_command(*prefix, "sh", "-c", "ip netns attach box $$; exit $?"))
    return host.check_output("meshnet attach box").split()[0].partition("/")[0]


@pytest.mark.parametrize("kind", ["wheel", "git"])
def test_distribution_runs_the_lab_outside_the_checkout(scratch, kind):
    checkout = Checkout(scratch / "checkout").directory
    source = f"git+file://localhost{checkout}"
    if kind == "wheel":
        subprocess.run([*PIP, "wheel", "--no-deps", "--wheel-dir", scratch, checkout], check=True)
        [source] = scratch.glob("*.whl")
    command = create_environment(sys.executable, scratch / "venv", source)
    checkout.rename(scratch / "gone")

    outside = ("env", "--chdir=/", "--unset=PYTHONPATH")
    code = "import meshnet; print(meshnet.__file__)"
    location = assert_succeeds(run_command(*outside, command.with_name("python"), "-c", code))
    assert Path(location).is_relative_to(scratch / "venv")
    assert_succeeds(run_command(*outside, command, "lab", "run", "--check", timeout_s=300))


@needs_systemd
def test_node_outlives_a_python_in_a_home_directory(site):
    host = site.bare_host(1, SystemdHost)
    # The unit's `ProtectHome` hides this directory like /home, which may hold the checkout.
    home = "/run/user/1000/python"
    python = Path(sys.executable).resolve().relative_to(Path(sys.base_prefix).resolve())
    host.check_output(f"mkdir -p {home} && mount --bind -o ro {sys.base_prefix} {home}")
    path = f"{ROOT}:{sysconfig.get_path('purelib')}"
    install = f"umask 0 && PYTHONPATH={path} {home}/{python} -m meshnet install --json"
    host.check_output(install)
    assert json.loads(host.check_output(install))["changed"] == []
    unsafe = "! -user root -o ! -type l -perm /022 -o ! -perm -o=r"
    assert host.check_output(f"find /opt/meshnet {unsafe}") == ""

    host.check_output(f"umount {home}")
    for directory in (*map(sysconfig.get_path, ("stdlib", "purelib")), ROOT / "meshnet"):
        host.check_output(f"mount -t tmpfs hidden {directory}")
    host.check_output("cd / && meshnet install --restart")
    assert host.report()["ready"]
    assert get_interpreter(host) == COPIED_PYTHON
    maps = host.check_output(f"cat {get_process_directory(host)}/maps")
    foreign = set(re.findall(r" /(?!opt/meshnet/)\S*/([\w-]+)\.so", maps))
    c_library = {"libc", "libdl", "libm", "libpthread", "librt", "libutil"}
    assert {name for name in foreign if not name.startswith("ld-")} <= c_library

    # The command removes the interpreter and the modules that it runs on.
    assert "/opt/meshnet" in json.loads(host.check_output("meshnet uninstall --json"))["removed"]


@needs_systemd
def test_upgrade_and_rollback_change_the_interpreter_and_reset_no_connection(site, scratch):
    require("a distribution's Python", SYSTEM_PYTHON, "-c", "import tomllib, venv")
    unpack_project(LAST_RELEASE, scratch / "former")
    former = create_environment(SYSTEM_PYTHON, scratch / "venv", scratch / "former")
    one, other = (site.bare_host(number, SystemdHost) for number in (1, 2))
    join, _ping = parse_join_commands(one.read_screen(f"{former} install"))
    other.check_output(join)
    name = one.report()["name"]

    server, client = site.box(), site.box()
    address = attach(one, server)
    attach(other, client)
    route = Route(client, server, (address, 7000), 7000)
    with Standing({"direct": route}) as standing:
        for command, interpreter in (
            (COMMAND, COPIED_PYTHON),
            (former, os.path.realpath(SYSTEM_PYTHON)),
        ):
            one.check_output(f"{command} install")
            assert (get_interpreter(one), one.report()["name"]) == (interpreter, name)
            one.check_output("cmp /opt/meshnet/meshnet.service /etc/systemd/system/meshnet.service")
            standing.expect(lambda *_: {CONTINUES})
