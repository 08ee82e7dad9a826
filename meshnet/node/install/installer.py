"""`meshnet install`: inspects the host, plans the files, applies them and starts the node."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import reduce
from pathlib import Path
from typing import Any, TypedDict

from meshnet.aio.config import MeshConfig
from meshnet.client import Client
from meshnet.errors import ApiError, CloseCode, ConfigError
from meshnet.features import load
from meshnet.features.docker import DOCKER
from meshnet.features.ipam import RANGE
from meshnet.features.ipam.ranges import (
    RangeChoice,
    choose_range,
    exclude_dependency_routes,
    find_overlap,
)
from meshnet.ids import Interface, Network, PeerName
from meshnet.linux.routing.dependencies import list_dependencies
from meshnet.linux.routing.local_networks import list_local_networks
from meshnet.linux.weave import BRIDGE as WEAVE_BRIDGE
from meshnet.linux.weave import GUIDE as WEAVE_GUIDE
from meshnet.node.host.bridge_name import find_managed_bridge
from meshnet.node.host.overlay_mtu import read_mtu_record
from meshnet.node.install import identity, keep_open, membership, paths, weave
from meshnet.node.install.arguments import load_config, parse_node_options
from meshnet.node.install.bundle import Bundle, Package, find_other_build, remove_replaced
from meshnet.node.install.config_editor import (
    TomlValue,
    as_list,
    parse_settings,
    remove_setting,
    update_settings,
)
from meshnet.node.install.disk import link_command, read, replace, write
from meshnet.node.install.file_plan import (
    PlannedFile,
    build_network_manager_config,
    build_networkd_config,
    choose_unit,
    diff_lines,
)
from meshnet.node.install.secret_input import (
    is_password_deleted,
    is_secret_change,
    plan_secret_file,
)
from meshnet.node.install.service import Service, SystemdService, detect_service
from meshnet.node.install.summary import (
    ConnectionSummary,
    advise_on_secret_change,
    build_join_command,
    format_trouble,
    get_allocated_addresses,
    get_firewall_troubles,
    get_warnings,
    has_link,
    knows_peers,
    wait_for_connection,
    wait_for_final_mtu,
)
from meshnet.report import TroubleReport
from meshnet.settings.options import NodeConfig
from meshnet.settings.parsing import AUTO
from meshnet.settings.sources import collect_settings
from meshnet.store.state import FileState
from meshnet.values import Value
from meshnet.wire.identity import Identity

Echo = Callable[[str], None]

_CONFIG_HEADER = f"""\
# Configuration of this host's meshnet node. Each key is a node option; list them with:
# {paths.PYTHON} -m meshnet.node --help
"""
_FIXED_PATHS = {"config": paths.SETTINGS, "state-dir": paths.STATE_DIR, "api": paths.API}
_INVITE = "run `meshnet invite` on an admin"

# More routes than an Internet router holds.
_MAX_ROUTES = 10_000_000


class InstallResult(TypedDict):
    """The result of `meshnet install`, as ``--json`` prints it."""

    addresses: list[str]
    changed: list[str]
    next_host: str | None
    """The join command, or None if this run does not print it."""
    troubles: list[TroubleReport]
    recovery_key: str | None
    """The key with which this run has locked the mesh, if it has."""
    warnings: list[str]


def install(
    arguments: Sequence[str],
    command: Sequence[str],
    echo: Echo,
    *,
    restart: bool = False,
    quiet: bool = False,
    lock: bool = False,
    delete_password: bool = False,
    new_identity: bool = False,
) -> InstallResult:
    """Install or upgrade the node as a service, merging ``arguments`` into its configuration.

    ``command`` is how meshnet was invoked, for use in the join command. ``restart`` forces a
    restart even if nothing changed, and ``quiet`` withholds the join command. ``lock`` creates a
    locked mesh, and ``delete_password`` ends a migration to one. ``new_identity`` makes the host a
    new peer. Raises MeshError on failure, and if the mesh refuses the host or its new secret.
    """
    request = _Request(arguments, quiet, lock, delete_password, new_identity)
    installation = _Installation(request, echo, restart=restart)
    installation.apply()
    installation.resolve_clone()
    installation.report_service()
    installation.verify_connection()
    installation.finalise_settings()
    return installation.summarise(command)


class _Request(Value):
    """The node options of `install`, and the flags that select its mode."""

    arguments: Sequence[str]
    quiet: bool
    lock: bool
    delete_password: bool
    new_identity: bool


class _FormerState(Value, secret=("secret",)):
    """The host's condition before `apply`, which later stages compare or restore."""

    secret: str | None = None
    had_working_password: bool = False
    was_running: bool = False


class _Installation:
    """One run of `install`. Creating it plans the secret and the settings, and validates them."""

    def __init__(self, request: _Request, echo: Echo, *, restart: bool) -> None:
        self._request = request
        self._echo = echo
        self._restart = restart

        self._previous_text = read(paths.SETTINGS)
        self._current = _parse_current_settings(self._previous_text or "")
        self._changes = parse_node_options(request.arguments, as_list(self._current.get("feature")))
        _reject_unsupported_options(self._changes)
        copies_secret = not self._changes.keys().isdisjoint(("password-file", "key-file"))
        self._changes_secret = is_secret_change(self._changes)
        settings = self._current | self._changes
        weave.check_port(str(settings.get("listen", MeshConfig().listen)))
        self._is_on_weave = settings.get("bridge") == WEAVE_BRIDGE
        self._warnings = [] if self._is_on_weave else weave.list_warnings()
        if self._previous_text is not None and keep_open.has_former_bundle():
            self._previous_text = keep_open.add_open(self._previous_text, self._warnings.append)

        self._has_moved = identity.has_moved() and not self._request.new_identity
        if self._request.delete_password:
            membership.check_password_is_unused(self._changes)
        self._stored_owner = membership.read_stored_owner()
        if self._stored_owner is not None:
            self._current.setdefault("owner", self._stored_owner)
        self._lock_key = None
        if request.lock:
            self._lock_key = membership.plan_lock(self._changes, self._current)
        self._secret = self._plan_secret()
        # Without peers, a new identity or a generated password starts a mesh.
        is_generated = self._secret is not None and not copies_secret
        self._is_new_mesh = is_generated or not paths.IDENTITY.exists()

        _choose_addresses(
            self._changes,
            self._current,
            has_settings=self._previous_text is not None,
            echo=self._echo,
        )
        self._text = self._plan_settings()
        self._config = _validate(PlannedFile(paths.SETTINGS, self._text), self._secret)
        if self._has_new_token and not (self._config.mesh.peers or paths.IDENTITY.exists()):
            raise ConfigError("a token needs the address of a member; run `meshnet install PEER`")

        self._manager = detect_service()
        self._was_stopped = paths.IDENTITY.exists() and not self._manager.is_running
        has_other_owner = self._stored_owner not in (None, self._changes.get("owner"))
        if self._has_new_token and self._was_stopped and has_other_owner:
            raise ConfigError(
                "this host's state is of another locked mesh; run `meshnet reset` first"
            )

        self._former = _FormerState()
        self._changed: list[str] = []
        self._recovery_key: str | None = None

    @property
    def _has_new_token(self) -> bool:
        return "token-file" in self._changes

    @property
    def _is_unchanged(self) -> bool:
        return not (self._changed or self._restart or self._recovery_key)

    def _plan_secret(self) -> PlannedFile | None:
        variables = {name: value for name, value in os.environ.items() if value}
        secret = None
        if not (self._request.lock or self._request.delete_password):
            secret = plan_secret_file(
                self._changes,
                self._current,
                is_first=self._previous_text is None and not self._changes.get("open"),
                is_locked=self._stored_owner is not None,
                may_rejoin=self._request.new_identity or self._has_moved,
                variables=variables,
                warn=self._warnings.append,
            )
        self._warnings += _list_ignored_variables(variables)
        return secret

    def _plan_settings(self) -> str:
        text = self._previous_text
        if text is None:
            text = _CONFIG_HEADER
        text = update_settings(text, self._changes)
        # With this key, a host that loses its state does not start as an open network.
        if self._stored_owner is not None and "owner" not in parse_settings(text):
            text = update_settings(text, {"owner": self._stored_owner})
        if self._secret is not None and not self._has_new_token:
            text = remove_setting(text, "token-file")  # The node would ignore the new password.
        elif self._request.delete_password or (
            self._stored_owner is not None and is_password_deleted(self._current)
        ):
            text = reduce(remove_setting, membership.PASSWORD_KEYS, text)
        adopts_mtu = "peers" in self._changes and "mtu" not in self._changes
        if adopts_mtu and _is_mtu_provisional(self._current):
            text = remove_setting(text, "mtu")
        if any(map(parse_settings(text).get, membership.SECRET_KEYS)):
            if self._changes.get("open"):
                raise ConfigError("--open has no effect on a host with a secret; omit it")
            text = remove_setting(text, "open")  # The loss of the secret must not open the mesh.
        return text

    def _plan_files(self) -> list[PlannedFile]:
        files = []
        if self._secret is not None:
            files.append(self._secret)
        shows_password = self._current.get("password") != parse_settings(self._text).get("password")
        files.append(
            PlannedFile(
                paths.SETTINGS,
                self._text,
                0o600,
                shows_password,
                keeps_backup=not self._request.delete_password,
            )
        )
        if isinstance(self._manager, SystemdService):
            files += _plan_unit(self._echo)
        files += _plan_unmanaged_devices(self._manager, self._config)
        return files

    def _read_former_state(self) -> _FormerState:
        may_have_joined = self._was_stopped and self._has_new_token
        return _FormerState(
            secret=read(self._secret.path) if self._secret is not None else None,
            had_working_password=self._stored_owner is None and (has_link() or may_have_joined),
            was_running=self._manager.is_running,
        )

    def apply(self) -> None:
        """Write the files, start or reload the node, and lock the mesh if that is requested."""
        if self._request.new_identity and paths.IDENTITY.exists():
            self._renew_identity()
            self._config = _validate(PlannedFile(paths.SETTINGS, self._text), self._secret)

        self._former = self._read_former_state()
        files = self._plan_files()
        # The original may have stopped since peers refused this node, so the node must dial again.
        self._restart = self._restart or (self._has_moved and not has_link())
        self._changed = _apply(self._manager, files, self._echo, restart=self._restart)
        if isinstance(self._manager, SystemdService):
            self._changed += _apply_standby(
                self._manager, self._echo, is_wanted=self._config.settings[DOCKER]
            )

        if self._request.lock:
            self._recovery_key = membership.lock_mesh(self._lock_key, self._manager, self._echo)
        if self._request.delete_password:
            membership.delete_password_files(self._current, self._echo)
        # This overrides an earlier `meshnet forget`.
        if "peers" in self._changes and self._config.mesh.peers:
            with contextlib.suppress(ApiError):
                Client(paths.API).connect(self._config.mesh.peers)

    def _renew_identity(self) -> None:
        """Stop the node, give it a new identity, and adapt the planned settings to that identity.

        Raises ConfigError, before any change, if the new peer could not join beside the former one.
        """
        config = self._config
        if not config.mesh.peers:
            raise ConfigError(
                "a new identity needs the address of a member; add PEER to the command"
            )
        if config.mesh.token is None and membership.read_stored_owner() is not None:
            raise ConfigError(f"a new identity needs a token; {_INVITE}, and add --token-file FILE")
        former = _load_peer_name()
        derived = [a for a in config.addresses if a == derive_address(a.network, former)]
        if len(derived) < len(config.addresses) and "address" not in self._changes:
            raise ConfigError("a new identity cannot inherit a static address; add --address CIDR")

        aside = identity.set_identity_aside(self._manager)
        self._echo(f"This host has a new identity. Its former state is in {aside}.")
        for name in ("nickname", "advertise"):
            if name in parse_settings(self._text) and name not in self._changes:
                self._echo(
                    f"It keeps the former peer's --{name}; change it if that peer still runs."
                )
        for address in derived:
            renewed = derive_address(address.network, _load_peer_name())
            self._text = self._text.replace(str(address), str(renewed))

    def resolve_clone(self) -> None:
        """Give the host a new identity if it is the clone of a running one."""
        if self._has_moved and identity.is_original_running():
            self._echo(
                "This host is a clone: its machine ID has changed, and the original is running."
            )
            self._renew_identity()
            self._changed += [str(paths.IDENTITY)]
            _apply(self._manager, [PlannedFile(paths.SETTINGS, self._text, 0o600)], self._echo)
            self._config = load_config(paths.SETTINGS, ())
            self._has_moved = False
        # A released node may have renewed its identity.
        if self._has_moved and identity.has_moved():
            self._warnings.append(identity.MOVED_WARNING)
        # If no peer was reached, the next run probes for the original again.
        if not self._has_moved or has_link() or not (self._config.mesh.peers or knows_peers()):
            identity.record_machine_id()

    def report_service(self) -> None:
        """Print that the node is running, and whether this run has changed anything."""
        if self._is_unchanged:
            self._echo("Nothing to change.")
        other_build = find_other_build()
        if other_build:
            remedy = f"to switch to it, run: {other_build} install"
            self._echo(f"This host has another build of meshnet; {remedy}")
        self._echo(f"The node is running; {self._manager.boot_note}.")

    def verify_connection(self) -> None:
        """Wait for a link, and roll back a secret that the mesh refuses. Raises MeshError."""
        is_replaced = (
            self._previous_text is not None
            and self._secret is not None
            and str(self._secret.path) in self._changed
        )
        if not (self._config.mesh.peers or self._has_new_token or is_replaced):
            return
        result = wait_for_connection(
            only_configured=bool(self._config.mesh.peers),
            may_rejoin=self._config.mesh.token is not None,
        )
        is_unverified = is_replaced and not (result.is_linked or membership.is_member())
        had_mesh = self._former.had_working_password or (not self._has_new_token and knows_peers())
        if self._secret is None or not (is_unverified and had_mesh):
            _check_admission(
                result, is_joining="peers" in self._changes, has_token=self._has_new_token
            )
        elif self._changes_secret and not self._has_new_token:
            self._warnings.append(advise_on_secret_change(self._secret.path, self._current))
        else:
            _roll_back(
                self._manager,
                {self._secret.path: self._former.secret, paths.SETTINGS: self._previous_text},
            )
            raise ApiError(result.explain_rollback(self._secret.path.name))
        if result.is_linked and not self._config.has_mtu:
            wait_for_final_mtu()
        self._echo(result.text)

    def finalise_settings(self) -> None:
        """Discard a redeemed token, and suggest deleting a password that the lock has replaced."""
        membership.discard_token(parse_settings(self._text), self._echo)
        membership.suggest_password_deletion(parse_settings(self._text), self._echo)

    def summarise(self, command: Sequence[str]) -> InstallResult:
        """Print the warnings, the addresses and the next step. Raises ConfigError."""
        allocated = []
        if self._config.has_address_of_mesh:
            allocated = get_allocated_addresses(wait=True)
        if self._config.has_address_of_mesh and not allocated and "peers" in self._changes:
            _check_mesh_range(self._config)
        addresses = [*self._config.addresses, *allocated]
        troubles = get_firewall_troubles(
            wait=bool(addresses) and not (self._former.was_running and self._is_unchanged)
        )
        self._warnings += get_warnings()
        for warning in self._warnings:
            self._echo(f"Warning: {warning}.")
        for trouble in troubles:
            self._echo(format_trouble(trouble))
        if self._config.has_address_of_mesh and not allocated:
            self._echo(
                "No overlay address has been allocated yet; run `meshnet status` for the cause."
            )
        for address in addresses:
            self._echo(f"This host has the address {address.ip}.")
        line = None
        if not self._request.quiet:
            line = self._print_next_step(command, addresses, allocated)
        return {
            "addresses": [str(address) for address in addresses],
            "changed": self._changed,
            "next_host": line,
            "troubles": troubles,
            "recovery_key": self._recovery_key,
            "warnings": self._warnings,
        }

    def _print_next_step(
        self, command: Sequence[str], addresses: list[Interface], allocated: list[Interface]
    ) -> str | None:
        """Print how to add another host. Return the join command if it was printed."""
        if self._is_on_weave and weave.list_warnings():
            self._echo(f"This host is the gateway to Weave Net. Continue with {WEAVE_GUIDE}.")
            return None
        if membership.fetch_roster() is not None:
            self._echo(f"To add another host, {_INVITE}.")
            return None
        line = None
        is_first_host = self._is_new_mesh and not self._config.mesh.peers
        is_wanted = is_first_host or (self._is_unchanged and not self._request.arguments)
        # The join command contains the password, which must stay out of logs.
        if is_wanted and (self._config.mesh.password is None or sys.stdout.isatty()):
            line = build_join_command(self._config, _list_key_files(self._text), command, allocated)
        if line is None and "owner" in self._changes:
            self._echo("Once every host has the owner, run `meshnet lock` on the future admin.")
        else:
            _print_join_command(line, addresses, self._echo)
        return line


def _list_ignored_variables(variables: Collection[str]) -> list[str]:
    """Return a warning for each of a node's variables, which the service does not inherit."""
    return [
        f"ignoring {setting.variable}; an installed node takes its settings from {paths.SETTINGS}"
        for setting in collect_settings(load(()))
        if setting.variable in variables and setting.name not in _FIXED_PATHS
    ]


def _check_admission(result: ConnectionSummary, *, is_joining: bool, has_token: bool) -> None:
    """Raise ApiError if a new token has not admitted this host, or if the mesh refuses the host."""
    if has_token and not (result.is_linked or membership.is_member()):
        raise ApiError(result.explain_token_failure())
    # A member that has other links outlives its configured peers, whose addresses may be reused.
    if not result.is_rejected or (not is_joining and has_link()):
        return
    advice = "The node keeps retrying."
    if CloseCode.SAME_IDENTITY.text in result.reasons:
        advice = "On a clone, add --new-identity."
    # A locked host without a password fails the handshake just as one with another password.
    elif "wrong password" in result.reasons and membership.fetch_roster() is None:
        advice += f" If the mesh is locked, this host needs a token instead; {_INVITE}."
    raise ApiError(f"cannot join: {result.reasons}. {advice}")


def _roll_back(manager: Service, previous: Mapping[Path, str | None]) -> None:
    """Restart the node with the ``previous`` text of its secret and settings. Raises MeshError."""
    manager.stop()
    if paths.TOKEN in previous:
        membership.forget_owner()
    for path, text in previous.items():
        if text is None:
            path.unlink()
        else:
            write(PlannedFile(path, text, 0o600))
    manager.start()


def read_join_command(command: Sequence[str]) -> str:
    """Return the command that joins another host to the installed node's mesh.

    ``command`` is how meshnet was invoked. Raises MeshError if no installed node is running.
    """
    if os.geteuid() != 0:
        raise ConfigError("the join command contains the password; run this as root or with sudo")
    text = read(paths.SETTINGS)
    if text is None:
        raise ConfigError("no node is installed on this host; run `meshnet install` first")
    config = load_config(paths.SETTINGS, ())
    if not Client(paths.API).answers:
        raise ApiError("the installed node is not running; start it with `meshnet install`")
    if membership.fetch_roster() is not None:
        raise ConfigError(f"the mesh is locked, so a new host needs a token; {_INVITE}")
    allocated = get_allocated_addresses(wait=True) if config.has_address_of_mesh else []
    if config.has_address_of_mesh and not allocated:
        # The mesh's address range, which the command may have to name, is not known yet.
        raise ApiError("this host has no overlay address yet; run `meshnet status` for the cause")
    line = build_join_command(config, _list_key_files(text), command, allocated)
    if line is None:
        raise ConfigError(
            "cannot build a join command: the node needs an underlay address, and a password or "
            "key file; see `meshnet status --verbose`"
        )
    return line


def _is_mtu_provisional(current: dict[str, Any]) -> bool:
    """Return True if the installer of 0.5 wrote the configured MTU before the node met a peer."""
    return read_mtu_record(paths.STATE_DIR) == (current.get("mtu"), False)


def _list_key_files(settings: str) -> list[str]:
    return as_list(parse_settings(settings).get("key-file"))


def _print_join_command(line: str | None, addresses: Sequence[Interface], echo: Echo) -> None:
    """Print the join command and a ping to verify it; without ``line``, say how to obtain it."""
    if line is None:
        echo("To add another host, run `meshnet join-command` here.")
        return
    echo(f"\nTo add another host, install the meshnet package there and run:\n\n  {line}")
    echo("".join(f"  ping -c 3 {address.ip}\n" for address in addresses[:1]))


def _parse_current_settings(text: str) -> dict[str, Any]:
    """Parse the installed configuration. Raises ConfigError with the node's own message."""
    try:
        return parse_settings(text)
    except ConfigError:
        load_config(paths.SETTINGS, ())  # The node's error also names the file.
        raise


def _reject_unsupported_options(changes: dict[str, TomlValue]) -> None:
    if "password" in changes:
        raise ConfigError(
            "--password is visible to all users of this host; use --password-file FILE"
        )
    for name, path in _FIXED_PATHS.items():
        if name in changes:
            raise ConfigError(f"--{name} cannot be changed: an installed node always uses {path}")


def _choose_addresses(
    changes: dict[str, TomlValue], current: dict[str, Any], *, has_settings: bool, echo: Echo
) -> None:
    """Replace each requested subnet by a host address in it; default a new host to ``auto``."""
    requested = changes.get("address")
    if requested == [AUTO]:  # Keep the existing addresses, which other hosts may rely on.
        changes["address"] = list(dict.fromkeys([*as_list(current.get("address")), AUTO]))
    elif isinstance(requested, list):
        networks = {text: parse_subnet(text) for text in requested}
        if any(networks.values()):
            peer = _load_peer_name()
            changes["address"] = [
                text if network is None else str(derive_address(network, peer))
                for text, network in networks.items()
            ]
    elif not has_settings and not changes.get("no-tap"):
        if changes.keys().isdisjoint((RANGE.name, "peers", "token-file")):
            _check_range(echo)
        changes["address"] = [AUTO]


def find_free_range() -> RangeChoice:
    """Choose an IPAM range that avoids this host's networks and dependencies. Raises OSError."""
    return choose_range(list_local_networks(_MAX_ROUTES), list_dependencies(_MAX_ROUTES))


def _load_peer_name() -> PeerName:
    """Return this host's peer name, creating its identity if necessary. Raises StateError."""
    with contextlib.suppress(ApiError):
        return PeerName.parse(Client(paths.API).report()["name"])
    with FileState(paths.STATE_DIR, repair=True) as state:
        return Identity.of_seed(state.identity_seed).name


def derive_address(network: Network, peer: PeerName) -> Interface:
    """Derive a stable host address in ``network`` from a peer's name.

    With 100 hosts in a /12, the probability of a collision is 1 in 200. The node reports one.
    """
    number = 1 + int.from_bytes(peer, "big") % max(1, network.num_addresses - 2)
    return ipaddress.ip_interface((network[number], network.prefixlen))


def parse_subnet(text: str) -> Network | None:
    """Parse ``text`` as a subnet. Return None if it is a host address or is invalid."""
    try:
        network = ipaddress.ip_network(text)
    except ValueError:
        return None
    if network.num_addresses > 2:
        return network
    return None


def _check_mesh_range(config: NodeConfig) -> None:
    """Raise ConfigError if the node has learned a range that overlaps this host's networks."""
    client = Client(paths.API)
    state = client.call("GET", "/v1/ipam")
    if not (state["owners"] and knows_peers()):
        return
    range_ = ipaddress.ip_network(state["range"])
    local = list_local_networks(_MAX_ROUTES, client.report()["interface"])
    taken = find_overlap(range_, exclude_dependency_routes(local, list_dependencies(_MAX_ROUTES)))
    if taken and range_ != config.settings[RANGE]:
        raise ConfigError(
            f"the mesh uses {range_}, but {taken}; reinstall all hosts with a different "
            f"{RANGE.option} CIDR, or accept the overlap with {RANGE.option} {range_}"
        )


def _check_range(echo: Echo) -> None:
    """Check that a new mesh has a free range, and report a non-default one. Raises ConfigError."""
    choice = find_free_range()
    for range_, taken in choice.avoided:
        echo(f"Skipping {range_}: {taken}.")
    if choice.range is None:
        raise ConfigError(f"all default ranges are in use here; specify {RANGE.option} CIDR")
    if choice.avoided:
        echo(f"The mesh will use {choice.range}, which must be free on all of its hosts.")


def _validate(settings: PlannedFile, secret: PlannedFile | None) -> NodeConfig:
    """Validate the planned configuration in a temporary directory. Raises ConfigError."""
    with tempfile.TemporaryDirectory() as name:
        copy = Path(name) / settings.path.name
        options = []
        write(PlannedFile(copy, settings.text, 0o600))
        if secret is not None:
            options = [f"--{secret.path.name}-file", f"{name}/{secret.path.name}"]
            write(PlannedFile(Path(options[1]), secret.text, 0o600))
        try:
            return load_config(copy, options)
        except ConfigError as error:
            raise ConfigError(str(error).replace(name, str(paths.SETTINGS_DIR))) from None


def _plan_unit(echo: Echo) -> list[PlannedFile]:
    """Plan the node's unit, unless the Debian package supplies it."""
    new = (Path(__file__).parent / paths.SHIPPED_UNIT.name).read_text(encoding="utf-8")
    text = choose_unit(read(paths.UNIT), read(paths.BUNDLE_DIR / paths.SHIPPED_UNIT.name), new)
    if text != new:
        echo(f"Keeping the edited {paths.UNIT}; the shipped version is {paths.SHIPPED_UNIT}")
    if paths.IS_PACKAGED:
        return []
    return [PlannedFile(paths.UNIT, text)]


def _plan_unmanaged_devices(manager: Service, config: NodeConfig) -> Iterator[PlannedFile]:
    """Yield the files that make this host's network managers ignore the node's devices."""
    if config.tap is None:
        return
    bridge = find_managed_bridge(config)
    if isinstance(manager, SystemdService) and manager.has_networkd:
        yield PlannedFile(paths.NETWORKD, build_networkd_config(config.tap, bridge))
    if paths.NETWORK_MANAGER.parent.parent.is_dir():
        yield PlannedFile(paths.NETWORK_MANAGER, build_network_manager_config(config.tap, bridge))


def _apply(
    manager: Service, files: Sequence[PlannedFile], echo: Echo, *, restart: bool = False
) -> list[str]:
    """Install the program and the files, ensure that the node runs, and return changed paths."""
    if not manager.is_running and Client(paths.API).answers:
        # That node holds the state directory, and would be mistaken for the installed one.
        raise ConfigError(
            "a node not started by `meshnet install` is running on this host; stop it first"
        )
    program = Package() if paths.IS_PACKAGED else Bundle()
    changed = [file for file in files if read(file.path) != file.text]
    names = [str(file.path) for file in changed]
    has_program = program.is_installed
    if not has_program:
        remove_replaced()  # A failed run may have left it.
        program.build()
        names.insert(0, str(paths.PROGRAM))
    was_running = manager.is_running
    if any(name != str(paths.SETTINGS) for name in names):
        # Stop first, so that rerunning an interrupted installation starts the node again. The
        # settings need no such care, because every run makes the node reload them.
        manager.stop()
    try:
        if not has_program:
            change = program.describe_change()
            program.activate()
            echo(f"{paths.PROGRAM}: {change}")
        for file in changed:
            _update_file(file, echo)
    except ConfigError:
        # For example, the disk is full. The old node is better than none.
        if was_running and not manager.is_running:
            with contextlib.suppress(ApiError):
                manager.start()
        raise
    linked = link_command()
    if linked:
        names.append(str(paths.LINK))
    elif linked is None:
        echo(f"{paths.LINK} already exists and was kept; the installed command is {paths.COMMAND}")
    if not manager.is_running:
        manager.start()
    elif (needs_restart := _reload_node()) or restart:
        manager.start()
        causes = f" ({', '.join(needs_restart)})" if needs_restart else ""
        echo(f"The node was restarted{causes}.")
        names += [str(paths.SETTINGS)] if needs_restart else []
    if not has_program:
        remove_replaced()
    return list(dict.fromkeys(names))


def _apply_standby(manager: SystemdService, echo: Echo, *, is_wanted: bool) -> list[str]:
    """Install and start the Docker standby's unit, or remove it. Return the changed paths."""
    if not is_wanted:
        return list(map(str, manager.remove_standby()))
    text = (Path(__file__).parent / paths.STANDBY_UNIT.name).read_text(encoding="utf-8")
    is_changed = read(paths.STANDBY_UNIT) != text
    if is_changed:
        write(PlannedFile(paths.STANDBY_UNIT, text))
        echo(str(paths.STANDBY_UNIT))
    manager.start_standby(restart=is_changed)
    if not is_changed:
        return []
    return [str(paths.STANDBY_UNIT)]


def _reload_node() -> list[str]:
    """Reload the running node's settings, and return those that require a restart.

    Raises ApiError if the node rejects the settings; it then keeps its old ones.
    """
    client = Client(paths.API)
    if client.answers:
        return client.reload()["unchanged"]
    return ["it was unresponsive"]


def _update_file(file: PlannedFile, echo: Echo) -> None:
    """Replace a file, keeping a backup, and print the diff without a unit's comments.

    Raises ConfigError.
    """
    before = read(file.path)
    replace(file)
    backup = paths.get_backup_path(file.path).name
    echo(str(file.path) + (f" (backup: {backup})" if before and file.keeps_backup else ""))
    for line in diff_lines(before, file) if before or file.path == paths.SETTINGS else ():
        if file.path != paths.UNIT or line[1:].lstrip()[:1] not in ("", "#"):
            echo(f"  {line}")
