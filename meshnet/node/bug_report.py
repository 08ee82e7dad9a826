"""`meshnet report --bundle`: collects the diagnostics for a bug report into one archive.

The parts form an allow-list: none reads a secret file, the state directory, the kernel's ESP state
or another program's firewall rules. As a program, this module prints the host's network state.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import platform
import re
import select
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import cache, partial
from importlib import metadata
from pathlib import Path
from typing import Any, NamedTuple

from meshnet.errors import ConfigError, MeshError, reason_of, shorten
from meshnet.features import load
from meshnet.linux import addresses, links
from meshnet.linux.firewall import iptables
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.routing import routes, rules
from meshnet.node.install import paths
from meshnet.settings.conversion import normalise_key
from meshnet.settings.core import CONFIG, OWNER
from meshnet.settings.sources import collect_settings
from meshnet.settings.text_files import name_errors, read_text
from meshnet.settings.toml_syntax import parse_toml
from meshnet.store.files import write_durably
from meshnet.version import __version__
from meshnet.wire.cursor import sanitise

# Longer than the client's timeout, so that its error for a hung node gets through.
TIMEOUT_S = 30.0
# This holds the report of a large mesh, and truncates a full BGP table.
MAX_PART_BYTES = 8 * 2**20
_MAX_ROUTES = 20_000
_MAX_LOG_LINES = 5000
_UNIT_PROPERTIES = "ActiveState,SubState,Result,ExecMainStatus,NRestarts"
# An error may quote a secret that is in the wrong setting, or a URL's user information (RFC 3986).
# An owner yields the locked mesh's PSK.
_SECRET = re.compile(r"(?i)(meshnet-(?:token|recovery|owner)-)[a-z2-7]{16,}|(://)[^\s/@]+(?=@)")
# -P keeps modules in the working directory, such as /tmp, from running as root.
_PYTHON = (sys.executable, "-P", "-m")


class Part(NamedTuple):
    """The text of one file in the archive, and the reason why it is missing or incomplete."""

    text: str
    reason: str = ""


def write_bundle(file: Path, api: Path, echo: Callable[[str], None]) -> dict[str, str]:
    """Create the archive, or write it to stdout for "-", and return the status of each part.

    ``api`` is the node's socket, and ``echo`` receives the progress. Raises ConfigError.
    """
    is_stdout = str(file) == "-"
    if not is_stdout and os.path.lexists(file):
        raise ConfigError(f"cannot create {file}: it exists; remove it, or choose another name")
    if not is_stdout and not os.access(file.parent, os.W_OK):
        raise ConfigError(f"cannot create {file}: its directory is missing or not writable")
    statuses, buffer = {}, io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, collect in _list_parts(api):
            echo(f"{name}: ")
            try:
                text, reason = collect()
            except (MeshError, OSError, ValueError) as error:
                text, reason = "", reason_of(error)
            reason = shorten(sanitise(_redact(" ".join(reason.split()))))
            state = "incomplete" if text else "unavailable"
            statuses[name] = f"{state}: {reason}" if reason else "ok"
            echo(f"{statuses[name]}\n")
            if text or not reason:
                _add_file(archive, name, _redact(text))
        _add_file(archive, "index.json", json.dumps(statuses, indent=2))
    try:
        if is_stdout:
            sys.stdout.buffer.write(buffer.getvalue())
            sys.stdout.buffer.flush()
        else:
            with tempfile.TemporaryDirectory(prefix=".meshnet-", dir=file.parent) as directory:
                write_durably(Path(directory, "bundle"), buffer.getvalue())
                Path(directory, "bundle").rename(file)
    except OSError as error:
        raise ConfigError(f"cannot write {file}: {error.strerror}") from error
    return statuses


def _redact(text: str) -> str:
    return _SECRET.sub(r"\1\2(omitted)", text)


def _add_file(archive: tarfile.TarFile, name: str, text: str) -> None:
    content, member = text.encode(errors="replace"), tarfile.TarInfo(f"meshnet-report/{name}")
    member.size, member.mode, member.mtime = len(content), 0o600, int(time.time())
    archive.addfile(member, io.BytesIO(content))


def _list_parts(api: Path) -> Iterator[tuple[str, Callable[[], Part]]]:
    """Yield the name of each file in the archive, and the function that collects its text."""
    yield "versions.json", _describe_versions
    yield "configuration.json", _describe_configuration
    commands = {
        "check-host.txt": (*_PYTHON, "meshnet", "check-host"),
        "status.txt": (*_PYTHON, "meshnet", "status", "--verbose", f"--api={api}"),
        # `status` and `--unit` would add systemd's messages, which quote command lines and
        # malformed Environment= assignments.
        "service.txt": ("systemctl", "show", "meshnet", f"-p{_UNIT_PROPERTIES}"),
        "journal.txt": ("journalctl", f"-n{_MAX_LOG_LINES}", "_SYSTEMD_UNIT=meshnet.service"),
        "log.txt": ("tail", f"-n{_MAX_LOG_LINES}", str(paths.LOG)),
        "devices.txt": ("ip", "-details", "-statistics", "address"),
        "routes.txt": ("ip", "route", "show", "table", "all"),
        "rules-ipv4.txt": ("ip", "-4", "rule"),
        "rules-ipv6.txt": ("ip", "-6", "rule"),
    }
    if paths.IS_PACKAGED:  # Unlike `__version__`, the package's version identifies the build.
        commands["package.txt"] = ("dpkg-query", "-W", "meshnet")
    if not os.path.lexists(paths.LOG):  # Under systemd, the node logs to the journal.
        del commands["log.txt"]
    if shutil.which("ip", path=_get_search_path()) is None:  # As in the container image.
        commands["netlink.txt"] = (*_PYTHON, __name__)
    for name, command in commands.items():
        yield name, partial(run_limited, *command)
    query = partial(run_limited, *_PYTHON, "meshnet")
    yield "report.json", (report := cache(partial(query, "report", f"--api={api}")))
    for name, command in ("policies.txt", ("policy", "show")), ("services.txt", ("service", "ls")):
        # A hung node would delay each of these by `TIMEOUT_S`.
        yield name, partial(query, *command, f"--api={api}") if report().text else report
    listing = run_limited("nft", "list", "tables")
    yield "nftables.txt", lambda: listing
    tables = [TableId(*each) for each in re.findall(r"(?m)^table (\w+) ([\w.-]+)$", listing.text)]
    for family, name in tables:
        if name.startswith("meshnet_"):
            collect = partial(run_limited, "nft", "list", "table", family, name)
            yield f"nftables/{family}-{name}.txt", collect
    if not (backends := iptables.list_backends(tables)):
        yield "iptables.txt", lambda: Part("", listing.reason or "iptables has no filter table")
    for backend in backends:
        yield f"iptables/ipv{backend.version}-{backend.kind}.txt", partial(_read_iptables, backend)


def run_limited(*command: str) -> Part:
    """Run a command, and kill it after `TIMEOUT_S` or at `MAX_PART_BYTES` of output."""
    environment, pipe = os.environ | {"PATH": _get_search_path()}, subprocess.PIPE
    try:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, env=environment
        )
    except OSError as error:
        return Part("", f"cannot run {command[0]}: {error.strerror}")
    assert process.stdout and process.stderr, "both are pipes"  # noqa: PT018
    output, errors, deadline = bytearray(), bytearray(), time.monotonic() + TIMEOUT_S
    buffers, reason = {process.stdout.fileno(): output, process.stderr.fileno(): errors}, ""
    with process.stdout, process.stderr:
        try:
            while buffers and not reason and (left_s := deadline - time.monotonic()) > 0:
                for descriptor in select.select(list(buffers), [], [], left_s)[0]:
                    buffers[descriptor] += (chunk := os.read(descriptor, 65536))
                    if not chunk:
                        del buffers[descriptor]
                if len(output) + len(errors) > MAX_PART_BYTES:
                    reason = f"truncated at {MAX_PART_BYTES} bytes"
            if not reason:
                status = process.wait(max(deadline - time.monotonic(), 0))
                reason = errors.decode(errors="replace") or f"exit status {status}" * bool(status)
        except subprocess.TimeoutExpired:
            reason = f"timed out after {TIMEOUT_S:g} s"
        finally:
            process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):  # It may be stuck in the kernel.
                process.wait(1)
    return Part(output[:MAX_PART_BYTES].decode(errors="replace"), reason)


def _get_search_path() -> str:
    # On Debian, only root's PATH has nft and iptables.
    return os.environ.get("PATH", os.defpath) + ":/usr/sbin:/sbin"


def _describe_versions() -> Part:
    versions: dict[str, object] = {"meshnet": __version__, "python": sys.version}
    versions |= {"kernel": " ".join(os.uname()), "distribution": None}
    with contextlib.suppress(OSError):
        versions["distribution"] = platform.freedesktop_os_release()["PRETTY_NAME"]
    versions["packages"] = sorted({f"{d.name} {d.version}" for d in metadata.distributions()})
    return Part(json.dumps(versions, indent=2))


def _describe_configuration() -> Part:
    """Return the configuration file's settings, and the names of the environment's variables."""
    path = Path(os.environ.get(CONFIG.variable) or paths.SETTINGS)
    names = sorted(name for name in os.environ if name.startswith(("MESHNET_", "WEAVE_")))
    public = {normalise_key(each.name) for each in collect_settings(load()) if not each.is_secret}
    public.remove(OWNER.name)  # `_SECRET` misses an owner that is wrapped.
    settings, reason = {}, ""
    try:
        if path.is_fifo():  # Opening it would block.
            raise ConfigError(f"{path}: not a regular file")
        with name_errors(str(path)), path.open("rb") as file:
            table = parse_toml(read_text(file))
        settings = _select_values(table, public)
    except (ConfigError, OSError) as error:
        reason = reason_of(error)
    found = {"settings": settings, "variables": names}
    return Part(json.dumps(found, indent=2, default=str), reason)


def _select_values(value: Any, public: set[str], key: str = "") -> Any:
    """Copy parsed TOML, keeping only flags and the values of the ``public`` settings."""
    if isinstance(value, dict):
        return {name: _select_values(each, public, key + name) for name, each in value.items()}
    if isinstance(value, list):
        return [_select_values(each, public, key) for each in value]
    return value if isinstance(value, bool) or normalise_key(key) in public else "(omitted)"


def _read_iptables(backend: iptables.Backend) -> Part:
    """Return the FORWARD chain's policy, and meshnet's rules in that chain."""
    default = iptables.PROGRAMS[backend.version]
    program = shutil.which(f"{default}-{backend.kind}", path=_get_search_path()) or default
    text, reason = run_limited(program, "-w", "-S", "FORWARD")
    return Part("".join(re.findall(r"(?m)^(?:-P|.* --comment meshnet) .*\n", text)), reason)


def _print_network_state() -> None:
    """Print the host's devices, addresses, routing rules and routes, as netlink reports them."""
    print(*links.list_links(), *addresses.host_addresses(), sep="\n")  # noqa: T201
    for version, family in rules.FAMILIES.items():
        print(f"IPv{version} rules:", *rules.list_rules(family), sep="\n")  # noqa: T201
    for route in routes.list_host_routes(_MAX_ROUTES):
        print(route, "via", route.list_gateways())  # noqa: T201


if __name__ == "__main__":
    _print_network_state()
