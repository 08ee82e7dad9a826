"""A host with private copies of the directories that `meshnet install` writes to."""

import contextlib
import json
import os
import pty
import re
import signal
import subprocess
import sys
from pathlib import Path

from meshnet.cli.lab.hosts import Namespace
from meshnet.report import Report
from netns.tools import environment, run_command, wait_until

COMMAND = f"{sys.executable} -m meshnet"
"""The shell command that runs the CLI of this checkout."""

# The directories that `install` writes to. Each host also has its own /run.
PRIVATE_DIRS = ("/etc", "/opt", "/usr/local/bin", "/var/lib", "/var/log")
# A host's private /opt would hide a Python that is installed there.
_PYTHON_DIR = Path(sys.base_prefix).resolve()
_KEEP_PYTHON = f'mkdir -p "$1{_PYTHON_DIR}" && mount --bind -o ro {_PYTHON_DIR} "$1{_PYTHON_DIR}"'
SETUP_SCRIPT = f"""set -e
mount --make-rprivate /
# On a disk, writing and deleting the thousands of files in /opt/meshnet can take many seconds.
mkdir -p "$1/opt" && mount -t tmpfs -o mode=755 tmpfs "$1/opt"
{_KEEP_PYTHON if _PYTHON_DIR.is_relative_to("/opt") else ""}
mkdir -p "$1/programs" && mount --bind /usr/local/bin "$1/programs"
for place in {" ".join(PRIVATE_DIRS)}; do
  mkdir -p "$1$place"
  [ "$place" != /etc ] || cp -a /etc "$1"
  [ "$place" != /usr/local/bin ] || ln -s "$1"/programs/* "$1$place/"
  mount --rbind "$1$place" "$place"
done
mount -t tmpfs -o mode=755 tmpfs /run
echo ready
"""


class BareHost:
    """An underlay host with its own mount namespace and installation directories."""

    setup_script = SETUP_SCRIPT
    """The shell commands that prepare the host's mounts in the directory $1, and print "ready"."""
    command_timeout_s = 100
    init_command = "exec sleep infinity"
    """The shell command that keeps the host's namespaces alive."""

    def __init__(self, network: Namespace, directory: Path) -> None:
        self.network = network
        self.directory = directory
        script = self.setup_script + self.init_command
        command = network.command("unshare", "--mount", "sh", "-c", script, "sh", str(directory))
        self._holder = subprocess.Popen(
            ["setpriv", "--pdeathsig", "KILL", *command], stdout=subprocess.PIPE, text=True
        )
        assert self._holder.stdout is not None
        assert self._holder.stdout.readline() == "ready\n"

    def nsenter_prefix(self) -> list[str]:
        """Return the command prefix that runs a program in this host's namespaces."""
        return ["nsenter", "-t", str(self._holder.pid), "-n", "-m", "--"]

    @property
    def api(self) -> str:
        """The path of the node's API socket for processes outside the host's mount namespace."""
        return f"/proc/{self.nsenter_prefix()[2]}/root/run/meshnet/meshnet.sock"

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        """Run a shell command line on the host, without checking its exit status."""
        return run_command(
            *self.nsenter_prefix(), "sh", "-c", line, timeout_s=self.command_timeout_s
        )

    def check_output(self, line: str) -> str:
        """Run a shell command line on the host, assert that it succeeds and return its stdout."""
        result = self.run(line)
        assert result.returncode == 0, f"{line}: {result.stdout}{result.stderr}"
        return result.stdout

    def read_screen(self, line: str) -> str:
        """Like `check_output`, but on a terminal, where the installer prints the join command."""
        # These variables would direct a client to a daemon of the test machine.
        line = f"unset CONTAINER_HOST DBUS_SYSTEM_BUS_ADDRESS DOCKER_HOST; {line}"
        controller, terminal = pty.openpty()
        command = [*self.nsenter_prefix(), "timeout", str(self.command_timeout_s), "sh", "-c", line]
        streams = {"stdin": subprocess.DEVNULL, "stdout": terminal, "stderr": terminal}
        output = b""
        with subprocess.Popen(command, env=environment(), **streams) as process:
            os.close(terminal)
            with contextlib.suppress(OSError):  # EIO is the end of a terminal's output.
                while chunk := os.read(controller, 65536):
                    output += chunk
            os.close(controller)
        text = output.decode().replace("\r\n", "\n")
        assert process.returncode == 0, f"{line}: {text}"
        return text

    def report(self) -> Report:
        """Return the output of `meshnet report`."""
        return json.loads(self.check_output("meshnet report"))

    def join(self, output: str, options: str) -> None:
        """Install a node with the password that another host's installer printed in ``output``."""
        secret = parse_join_commands(output)[0].partition("|")[0]
        self.check_output(f"{secret} | {COMMAND} install {options}")

    def snapshot(self) -> set[str]:
        """Return the files and network state that an uninstall could leave behind, line by line."""
        wait_until(
            lambda: "tentative" not in self.check_output("ip addr"), 10, "IPv6 DAD to complete"
        )
        find = f"find {' '.join(PRIVATE_DIRS)} /run -path {_PYTHON_DIR} -prune -o"
        commands = (
            f"{find} -printf '%M %U %s %p %l\n' | sort -k 4",
            "cd /etc && find . -type f -exec sha256sum {} + | sort",
            *("ip link", "ip addr", "ip rule", "ip -4 route show table all"),
            "ip -6 route show table all",
            "nft list ruleset",
        )
        return {
            f"{line} ({each})" for each in commands for line in self.check_output(each).splitlines()
        }

    def list_standbys(self) -> list[int]:
        """Return the PIDs of the Docker standby processes that this host's nodes have started."""
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (process / "cmdline").read_bytes().endswith(b"standby.py\0--transient\0") and (
                    process / "ns/mnt"
                ).samefile(f"/proc/{self._holder.pid}/ns/mnt"):
                    found.append(int(process.name))
        return found

    def kill_standbys(self) -> None:
        for pid in self.list_standbys():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def close(self) -> None:
        self.kill_standbys()
        self.run("[ ! -e /run/meshnet.pid ] || kill $(cut -d ' ' -f 1 /run/meshnet.pid)")
        self._holder.kill()
        self._holder.wait()
        assert self._holder.stdout is not None
        self._holder.stdout.close()


def parse_host_address(output: str) -> str:
    """Return the overlay address that the installer printed."""
    found = re.search(r"This host has the address ([0-9.]+)[.]", output)
    assert found is not None, output
    return found[1]


def parse_join_commands(output: str) -> list[str]:
    """Return the join and ping commands that the installer printed, without its diff lines."""
    lines = output.splitlines()
    return [line.strip() for line in lines if line.startswith("  ") and "+" not in line]
