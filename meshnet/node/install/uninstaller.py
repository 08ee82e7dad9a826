"""`meshnet uninstall`: removes everything that the installer and the node created."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TypedDict

from meshnet.client import Client
from meshnet.errors import ApiError, ConfigError, StateError
from meshnet.features.docker import DOCKER, teardown
from meshnet.features.docker.networks import JOURNAL
from meshnet.features.docker.standby import (
    SOCKET,
    evict_standby,
    is_dockerd_running,
    is_served_by_standby,
)
from meshnet.features.docker.standby_launcher import TransientStandby
from meshnet.features.docker.teardown import MeshNetwork
from meshnet.features.firewall.remedies import UFW_COMMENT, UFW_REMOVAL, build_firewalld_removal
from meshnet.linux.attachments import TARGETS_PATTERN, list_bridge_attachments
from meshnet.linux.bridge import is_node_device, list_foreign_ports
from meshnet.linux.links import list_links
from meshnet.linux.netns import LOCK_DIR, LOCK_PATTERN
from meshnet.node.install import bundle, identity, membership, paths
from meshnet.node.install.bundle import is_package_being_removed
from meshnet.node.install.config_editor import as_list, parse_settings
from meshnet.node.install.disk import is_command_linked, read
from meshnet.node.install.service import Service, detect_service
from meshnet.node.install.summary import wait_for_connection
from meshnet.node.reset import clean_up_peer
from meshnet.settings.paths import get_error_path
from meshnet.store.journal import FileJournal

_LEAVE_TIMEOUT_S = 20.0
_POLL_S = 0.05
_DOCKER_ADVICE = "run `docker network rm NAME`, as such a network stalls the start of dockerd"
_ONLY_ADMIN = (
    "this host is the only reachable admin; without one, nobody can invite or evict hosts or "
    "change policies until you run `meshnet promote HOST` on a member, with the recovery key"
)
# Remove the configuration last, so that a rerun after an interruption still finds the secrets.
_CONFIG_FILES = (paths.PASSWORD, paths.KEY, paths.TOKEN, paths.SETTINGS)

_UFW_DIR = Path("/etc/ufw")
_FIREWALLD_DIR = Path("/etc/firewalld")


class UninstallResult(TypedDict):
    """The result of `meshnet uninstall`. ``left`` lists kept files, which may hold secrets."""

    removed: list[str]
    left: list[str]
    disconnected: list[str]
    """The names of the containers that were attached to the mesh."""
    firewall_commands: dict[str, str]
    """The command that removes the operator's configuration for meshnet, for each firewall."""
    warnings: list[str]


def uninstall(
    *,
    keep_state: bool,
    purge: bool,
    echo: Callable[[str], None],
    confirm: Callable[[], None] = lambda: None,
) -> UninstallResult:
    """Remove the installed node. An interrupted run can be repeated. Raises MeshError.

    If containers are attached or the host is the only admin, ``confirm`` is called before any
    change, and may raise to cancel.
    """
    manager = detect_service()
    bridges = _list_bridges()
    networks, has_unlisted = _find_docker_networks(echo)
    containers = _name_containers(networks) if paths.STATE_DIR.is_dir() else {}
    if names := sorted(set(containers.values())):
        echo(f"These containers will be disconnected from the mesh: {', '.join(names)}")
    with contextlib.ExitStack() as on_cancel:
        if not (keep_state or manager.is_running):
            on_cancel.callback(manager.stop)
            _start_to_leave(manager, echo)
        warnings = [_ONLY_ADMIN] if not keep_state and membership.is_only_admin() else []
        for warning in warnings:
            echo(f"Warning: {warning}.")
        if names or warnings:
            confirm()
        on_cancel.pop_all()
    # A mesh network stalls dockerd without the standby, which dpkg is about to delete.
    can_keep_standby = not is_package_being_removed()
    if keeps_networks := keep_state and can_keep_standby:
        for network in networks:
            echo(f"keeping Docker network {network.name}")
    removed = _remove_docker_networks(networks, echo) if networks and not keeps_networks else []
    has_networks = has_unlisted or len(removed) < len(networks)
    secrets = [] if keep_state else list_secret_files()
    if manager.is_running:
        echo("stopping the node" if keep_state else "leaving the mesh; this takes a few seconds")
        removed += [] if keep_state else _leave_mesh(manager)
    removed += map(str, manager.remove())
    removed += _remove_devices(keep_state=keep_state)
    for name in bridges.keys() - _list_bridges().keys():
        removed.append(name)
        if users := [port for port in bridges[name] if port not in containers]:
            echo(f"removing bridge {name} disconnected its ports: {', '.join(users)}")
    removed += map(str, _remove_files(secrets, keep_state=keep_state, purge=purge))
    # These may import modules, which disappear with the program.
    left = [] if keep_state else list(dict.fromkeys(map(str, _list_remaining(secrets))))
    firewall_commands = _find_firewall_removal_commands()
    if has_networks and can_keep_standby and paths.STANDBY.exists():
        manager.keep_standby()
        echo(
            f"keeping {paths.PROGRAM} for its Docker standby, as a mesh network stalls dockerd "
            "without it; to remove both, run `meshnet uninstall` while Docker is running"
        )
    else:
        removed += map(str, manager.remove_standby())
        removed += map(str, _remove_program())
        evict_standby(SOCKET)
    return {
        "removed": list(dict.fromkeys(removed)),
        "left": left,
        "disconnected": names,
        "firewall_commands": firewall_commands,
        "warnings": warnings,
    }


def list_secret_files() -> list[Path]:
    """Return the secret files that the current configuration and its backup name."""
    found: list[Path] = []
    for file in (paths.SETTINGS, paths.get_backup_path(paths.SETTINGS)):
        with contextlib.suppress(ConfigError):  # Remaining files are reported at the end.
            settings = parse_settings(read(file) or "")
            keys = "password-file", "key-file", "token-file"
            names = [name for key in keys for name in as_list(settings.get(key))]
            # The node's working directory is /.
            found += [Path(os.path.normpath(Path("/", name))) for name in map(str, names)]
    return list(dict.fromkeys(found))


def _list_remaining(secrets: list[Path]) -> Iterator[Path]:
    """Yield the secret files, configuration files and systemd drop-ins left after an uninstall."""
    yield from (path for path in secrets if path.exists())
    if paths.SETTINGS_DIR.is_dir():
        yield from sorted(paths.SETTINGS_DIR.iterdir())
    if paths.DROP_INS.is_dir():
        yield paths.DROP_INS  # These would apply to a future installation too.


def _find_firewall_removal_commands() -> dict[str, str]:
    """Map each firewall that is configured for meshnet to the command that removes that part.

    This reads the saved configuration, which persists while a firewall is disabled.
    """
    policies, zones = (
        {file.stem for file in (_FIREWALLD_DIR / kind).glob("*.xml")}
        for kind in ("policies", "zones")
    )
    commands = {
        "ufw": UFW_REMOVAL if any(map(_has_own_rule, _UFW_DIR.glob("user*.rules"))) else "",
        "firewalld": build_firewalld_removal(policies, zones),
    }
    return {name: command for name, command in commands.items() if command}


def _has_own_rule(file: Path) -> bool:
    with contextlib.suppress(OSError):
        # ufw saves a rule's comment in hexadecimal.
        return f" comment={UFW_COMMENT.encode().hex()}\n".encode() in file.read_bytes()
    return False


def _list_bridges() -> dict[str, list[str]]:
    """Map each bridge that a node created on this host to the devices attached to it."""
    try:
        links = list_links()
    except OSError:
        return {}
    bridges = (link for link in links if link.kind == "bridge" and is_node_device(link))
    return {bridge.name: list(list_foreign_ports(bridge, links)) for bridge in bridges}


def _find_docker_networks(echo: Callable[[str], None]) -> tuple[list[MeshNetwork], bool]:
    """Return the installed node's Docker networks, and whether it has some that are not listed."""
    has_plugin = False
    with contextlib.suppress(ConfigError):
        has_plugin = bool(parse_settings(read(paths.SETTINGS) or "").get(DOCKER.name))
    if not (paths.SETTINGS.exists() or paths.STANDBY.exists()):
        return [], False
    if not has_plugin and SOCKET.exists() and not is_served_by_standby(SOCKET):
        return [], False  # Another node may serve them.
    reason = "Docker is not running"
    try:
        # Activating a stopped dockerd through its socket would start its containers.
        if is_dockerd_running():
            return teardown.list_networks(), False
    except ApiError as error:
        reason = str(error)
    if has_plugin or is_served_by_standby(SOCKET):
        echo(f"{reason}, so any mesh networks remain in Docker; {_DOCKER_ADVICE}")
    return [], has_plugin and _has_recorded_networks()


def _has_recorded_networks() -> bool:
    """Return True if the node's journal lists a Docker network."""
    # Opening a journal may write to it, and the node may be running, so read a copy.
    with contextlib.suppress(OSError, StateError), tempfile.TemporaryDirectory() as copy:
        shutil.copytree(paths.STATE_DIR / JOURNAL, copy, dirs_exist_ok=True)
        with contextlib.closing(FileJournal(Path(copy))) as journal:
            return bool(journal.records())
    return False


def _remove_docker_networks(
    networks: Sequence[MeshNetwork], echo: Callable[[str], None]
) -> list[str]:
    """Remove Docker networks, and report failures. Return the descriptions of the removed ones."""
    removed, standby = [], TransientStandby()
    standby.start()  # Docker calls the plugin, and the node may be down.
    try:
        for network in networks:
            try:
                teardown.remove_network(network)
                removed.append(f"Docker network {network.name}")
            except ApiError as error:
                echo(f"{error}; {_DOCKER_ADVICE}")
    finally:
        standby.stop()
    return removed


def _name_containers(networks: Sequence[MeshNetwork]) -> dict[str, str]:
    """Map the bridge port of each running container to the container's name."""
    names_by_mac: dict[str, str] = {}
    with contextlib.suppress(ApiError):  # Without the node, the port's alias must do.
        rows = Client(paths.API).call("GET", "/v1/endpoints")
        names_by_mac = {row["mac"]: row["names"][0] for row in rows if row["names"]}
    in_docker = {port: name for each in networks for port, name in each.containers.items()}
    found = {}
    for bridge in _list_bridges():
        for link, attachment in list_bridge_attachments(bridge).items():
            if link.has_carrier:
                name = in_docker.get(link.name) or names_by_mac.get(attachment.mac.hex(":"))
                found[link.name] = name or attachment.target or attachment.id
    return found


def _start_to_leave(manager: Service, echo: Callable[[str], None]) -> None:
    """Start a stopped locked or ephemeral node, as only the node can announce its departure."""
    if not paths.IDENTITY.exists() or Client(paths.API).answers:
        return
    try:
        settings = parse_settings(read(paths.SETTINGS) or "")
        if "owner" in settings or settings.get("ephemeral"):
            manager.start()
            wait_for_connection(only_configured=False)
    except (ApiError, ConfigError, OSError) as error:
        echo(f"cannot tell the mesh that this host leaves: {error}")


def _leave_mesh(manager: Service) -> list[str]:
    """Make the node leave the mesh, so that its peers forget it instead of marking it stopped."""
    if identity.has_moved() and identity.is_original_running():
        return []  # The departure of a clone would remove its original.
    try:
        report = Client(paths.API).reset()
    except ApiError:
        return []  # The node is unresponsive; the later steps stop it and clean up.
    # The node removes its state and devices as it exits, so do not stop it before then.
    deadline = time.monotonic() + _LEAVE_TIMEOUT_S
    while manager.is_running and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    return [report["state_dir"]]


def _remove_devices(*, keep_state: bool) -> list[str]:
    """Remove the devices of a killed node and, unless ``keep_state`` is set, its state."""
    if not paths.STATE_DIR.is_dir():
        return []
    return clean_up_peer(paths.STATE_DIR, paths.API, keep_state=keep_state)


def _remove_files(secrets: list[Path], *, keep_state: bool, purge: bool) -> Iterator[Path]:
    files = [*_list_unit_files(paths.UNIT), paths.get_backup_path(paths.UNIT), paths.API]
    files.append(get_error_path(paths.API))
    files += [paths.NETWORKD, paths.get_backup_path(paths.NETWORKD)]
    files += [paths.NETWORK_MANAGER, paths.get_backup_path(paths.NETWORK_MANAGER)]
    files += LOCK_DIR.glob(LOCK_PATTERN)  # A killed attach leaves its lock file.
    files += LOCK_DIR.glob(TARGETS_PATTERN)  # Containers that exit are never detached.
    if not keep_state:
        # Files outside the configuration directory may be shared with other software.
        files += [path for path in secrets if path.is_relative_to(paths.SETTINGS_DIR)]
        files += [path for file in _CONFIG_FILES for path in (file, paths.get_backup_path(file))]
    yield from _unlink(files)
    if purge:
        for directory in (paths.SETTINGS_DIR, paths.STATE_DIR, paths.DROP_INS):
            if directory.is_dir():
                shutil.rmtree(directory)
                yield directory
    for directory in (paths.SETTINGS_DIR, paths.API.parent):
        with contextlib.suppress(OSError):  # The directory is missing, or holds foreign files.
            directory.rmdir()


def _remove_program() -> Iterator[Path]:
    """Remove the program and what refers to it. This command may be running from it."""
    yield from _unlink(_list_unit_files(paths.STANDBY_UNIT))
    if is_command_linked():
        yield from _unlink([paths.LINK])
    if bundle.remove():
        yield paths.BUNDLE_DIR


def _list_unit_files(unit: Path) -> list[Path]:
    return [unit, unit.parent / "multi-user.target.wants" / unit.name]


def _unlink(files: Sequence[Path]) -> Iterator[Path]:
    for path in files:
        if path.is_file() or path.is_symlink() or path.is_socket():
            path.unlink()
            yield path
