"""Resolves an attach target (namespace, process or container) to its network namespace."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any
lazy import shutil

from meshnet.containers.labels import (
    SHORT_ID_CHARACTERS,
    ContainerDescription,
    describe_container,
    find_user_network,
    is_publishable,
    map_runtime_addresses,
)
from meshnet.errors import ConfigError
from meshnet.linux.containers.hostname import read_hostname
from meshnet.linux.netns import get_netns_path
from meshnet.values import Value
from meshnet.wire.cursor import is_clean

# ip-netns(8): `ip netns exec` bind-mounts the files under /etc/netns/NAME over those in /etc.
NETNS_DIR, NETNS_ETC_DIR = Path("/run/netns"), Path("/etc/netns")
_RUNTIMES = ("docker", "podman")
_RUNTIME_TIMEOUT_S = 20.0
# The id appears twice in a port's alias, and the addresses need the remaining space.
_MAX_ID_CHARACTERS = 40


class Target(Value):
    """A network namespace to attach, named by ``text``. ``id`` keeps its IP across restarts."""

    text: str
    namespace: Path
    id: str
    kind: str = "container"
    name: str = ""
    description: ContainerDescription = ContainerDescription()
    resolv_conf: Path | None = None
    dns_servers: tuple[str, ...] = ()
    """The DNS servers configured for the container in its runtime."""
    pid: int = 0
    """A process in the container, or 0 for a namespace that was specified by name or path."""
    container: str = ""
    """``RUNTIME/SHORT_ID``, if the target is a runtime's container."""
    network: str = ""
    hosts: Path | None = None
    """The container's hosts file, unless the user has taken control of its host name's entry."""
    local_addresses: tuple[str, ...] = ()
    """The container's addresses on the networks of its runtime."""

    @classmethod
    def named(cls, name: str) -> Target:
        id_, file = name[:_MAX_ID_CHARACTERS], NETNS_ETC_DIR / name / "resolv.conf"
        return cls(name, NETNS_DIR / name, id_, name=name, resolv_conf=file)

    @classmethod
    def process(cls, pid: str) -> Target:
        return cls(
            *(pid, get_netns_path(int(pid)), pid, "process"),
            description=ContainerDescription(hostname=_read_valid_hostname(int(pid))),
            resolv_conf=_get_etc_path(int(pid), "resolv.conf"),
            pid=int(pid),
            hosts=_get_etc_path(int(pid), "hosts"),
        )

    @property
    def is_named(self) -> bool:
        return self.namespace.parent == NETNS_DIR


def _get_etc_path(pid: int, name: str) -> Path:
    return Path(f"/proc/{pid}/root/etc/{name}")


def _read_valid_hostname(pid: int) -> str:
    hostname = read_hostname(pid)
    return hostname if is_publishable(hostname) else ""


def find_target(text: str, label_keys: Collection[str] = ()) -> Target:
    """Resolve a namespace name or path, process id or container. Raises ConfigError or OSError.

    A container's labels with ``label_keys`` take priority over its others.
    """
    if not text or not is_clean(text):
        raise ConfigError(f"invalid target {text!r}: expected a container, namespace or process id")
    if found := re.fullmatch(r"/proc/(\d+)/ns/net", text):
        return Target.process(found[1])
    if "/" in text:
        path = Path(text).absolute()
        file = Target.named(path.name).resolv_conf if path.parent == NETNS_DIR else None
        return Target(str(path), path, path.name[:_MAX_ID_CHARACTERS], resolv_conf=file)
    if (NETNS_DIR / text).exists():
        return Target.named(text)
    if text.isdecimal() and Path("/proc", text).exists():
        return Target.process(text)
    return _find_container(text, label_keys)


def filter_running(containers: list[str]) -> list[str]:
    """Return the running containers among these names and short ids."""
    running: set[str] = set()
    for runtime in filter(shutil.which, _RUNTIMES) if containers else ():
        with contextlib.suppress(ConfigError):
            running.update(run_runtime_cli(runtime, "ps", "--format", "{{.Names}} {{.ID}}").split())
    return [container for container in containers if container in running]


def _find_container(text: str, label_keys: Collection[str]) -> Target:
    reasons = []
    for runtime in filter(shutil.which, _RUNTIMES):
        try:
            [found] = json.loads(run_runtime_cli(runtime, "container", "inspect", "--", text))
            return _build_target(runtime, found, label_keys)
        except ConfigError as error:
            reasons.append(f"{runtime}: {error}")
        except ValueError, LookupError, TypeError:
            reasons.append(f"{runtime}: unexpected output, so specify a process id")
    why = "; ".join(reasons) or "neither docker nor podman is installed"
    raise ConfigError(f"no namespace, process or running container {text} on this host ({why})")


def run_runtime_cli(runtime: str, *args: str) -> str:
    """Run a container runtime's CLI and return stdout. Raises ConfigError with its error text."""
    try:
        result = subprocess.run(
            [runtime, *args],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=_RUNTIME_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise ConfigError("the command timed out") from None
    if result.returncode != 0:
        raise ConfigError(result.stderr.strip().rpartition("\n")[2])
    return result.stdout


def _build_target(runtime: str, found: Mapping[str, Any], label_keys: Collection[str]) -> Target:
    pid, name = int(found["State"]["Pid"]), found["Name"].lstrip("/")
    if not pid:
        raise ConfigError("the container is not running, so start it first")
    if not _is_local(pid, found["Id"]):
        raise ConfigError("the container runs on another host, so attach it there")
    is_ambiguous = name.isdecimal() or (NETNS_DIR / name).exists()
    id_ = (
        found["Id"][:SHORT_ID_CHARACTERS]
        if len(name) > _MAX_ID_CHARACTERS or is_ambiguous
        else name
    )
    description, host_config = describe_container(found, label_keys), found.get("HostConfig") or {}
    # The runtime's own paths are writable even if the container's mounts are read-only.
    hosts = Path(found.get("HostsPath") or _get_etc_path(pid, "hosts"))
    extra_hosts = {re.split("[:=]", each)[0] for each in host_config.get("ExtraHosts") or ()}
    is_mounted = any(each.get("Destination") == "/etc/hosts" for each in found.get("Mounts") or ())
    is_pinned = not extra_hosts.isdisjoint((description.hostname, found["Config"].get("Hostname")))
    return Target(
        *(id_, get_netns_path(pid), id_, "container", name, description),
        resolv_conf=Path(found.get("ResolvConfPath") or _get_etc_path(pid, "resolv.conf")),
        dns_servers=tuple(host_config.get("Dns") or ()),
        pid=pid,
        container=f"{runtime}/{found['Id'][:SHORT_ID_CHARACTERS]}",
        network=find_user_network(found),
        hosts=None if is_mounted or is_pinned else hosts,
        local_addresses=tuple(map(str, map_runtime_addresses(found))),
    )


def _is_local(pid: int, container: str) -> bool:
    """Return True if local process ``pid`` is in ``container``; DOCKER_HOST may be remote."""
    with contextlib.suppress(OSError):
        files = (Path(f"/proc/{pid}/{name}") for name in ("cgroup", "mountinfo"))
        return any(container.encode() in file.read_bytes() for file in files)
    return False
