"""The summary that `meshnet install` prints: connection, addresses, troubles and join command."""

from __future__ import annotations

import contextlib
import shlex
import time
from collections.abc import Mapping, Sequence
from ipaddress import ip_interface
from pathlib import Path

from meshnet.aio.config import MeshConfig
from meshnet.client import Client
from meshnet.errors import ApiError, CloseCode
from meshnet.features.dns import ACCEPT_DOMAINS
from meshnet.features.firewall import ACCEPT_ROUTES
from meshnet.features.ipam import DEFAULT_RANGES, HOST, RANGE
from meshnet.ids import Interface
from meshnet.node.host.overlay_mtu import read_mtu_record
from meshnet.node.install import paths
from meshnet.node.install.config_editor import as_list
from meshnet.node.install.file_plan import pipe_password
from meshnet.node.install.membership import TOKEN_REMINDER
from meshnet.report import TargetReport, TroubleReport
from meshnet.settings.options import NodeConfig
from meshnet.values import Value
from meshnet.wire.roster_messages import JoinRefusal

_CONNECT_TIMEOUT_S = 10.0
# A dead host's nickname passes on once its peers notice, and the node retries every 15 s.
_NICKNAME_TIMEOUT_S = 35.0
# A node scans the host's addresses right after it starts.
_SCAN_TIMEOUT_S = 2.0
_DEFAULT_PORT_SUFFIX = ":6783"
_POLL_S = 0.1
_FIREWALL_TROUBLES = ("host-firewall", "bridge-filtered", "overlay-exposed")
# After these refusals, the node's retries with the same token cannot succeed.
_FINAL_REFUSALS = (
    JoinRefusal.CLOSED,
    JoinRefusal.EXPIRED,
    JoinRefusal.USED_UP,
    JoinRefusal.EVICTED,
)


class ConnectionSummary(Value):
    """Whether a newly installed node joined; ``is_rejected`` usually means a wrong password."""

    text: str
    is_rejected: bool = False
    is_linked: bool = False
    reasons: str = ""

    def explain_rollback(self, kind: str) -> str:
        """Return the error message for a new password, key or token that no peer has accepted."""
        return (
            f"no peer has accepted the new {kind}, so the previous settings were restored: "
            f"{self.reasons or self.text.rstrip('.')}. To change a mesh's secret, see "
            "docs/security.md"
        )

    def explain_token_failure(self) -> str:
        """Return the error message for a token that has not admitted this host."""
        if not self.is_rejected:
            return (
                f"the token has not admitted this host. {self.text.rstrip('.')}. {TOKEN_REMINDER}"
            )
        refusals = (each.text for each in JoinRefusal if not each.is_transient)
        cause = next((text for text in refusals if text in self.reasons), self.reasons)
        if any(each.text == cause for each in _FINAL_REFUSALS):
            return f"cannot join: {cause}"
        return f"cannot join: {cause}. The node keeps retrying. {TOKEN_REMINDER}"


def wait_for_connection(*, only_configured: bool, may_rejoin: bool = False) -> ConnectionSummary:
    """Wait briefly for a link to any peer, or to a configured one, and summarise the result.

    With ``may_rejoin``, an eviction does not end the wait, as a released node renews its identity.
    """
    client = Client(paths.API)
    started = time.monotonic()
    while True:
        try:
            rows = [row for row in client.targets() if not row.get("has_left")]
        except ApiError as error:
            if time.monotonic() - started < _CONNECT_TIMEOUT_S:
                time.sleep(_POLL_S)  # The node restarts to adopt the mesh's MTU, or to rejoin.
                continue
            return ConnectionSummary(f"Cannot query the connection state: {error}")
        is_linked = any(row["state"] == "established" for row in rows)
        # The configured peers may all have left the mesh, or have been forgotten.
        rows = [row for row in rows if row["given"] and only_configured] or rows
        others = [row for row in rows if row["state"] != "ourselves"]
        if rows and not others:
            local = ", ".join(row["address"] for row in rows)
            text = f"{local} is this host; run the join command on the other hosts."
            return ConnectionSummary(text)
        rows = others
        waited = time.monotonic() - started
        if not rows and waited > _SCAN_TIMEOUT_S:
            return ConnectionSummary("The node knows no other hosts yet.")
        linked = [row["nickname"] or row["address"] for row in rows if _has_accepted(row)]
        if linked and is_linked:
            return ConnectionSummary(f"Connected to {', '.join(linked)}.", is_linked=True)
        reasons = "; ".join(f"{r['address']}: {r['reason'] or 'no response yet'}" for r in rows)
        rejections = [_has_rejected(row) for row in rows]
        is_rejected = any(rejections)
        if JoinRefusal.NICKNAME_TAKEN.text in reasons:
            is_final = waited > _NICKNAME_TIMEOUT_S
        elif may_rejoin and "was evicted" in reasons:
            is_final = waited > _CONNECT_TIMEOUT_S
        else:
            is_final = (is_rejected and all(rejections)) or waited > _CONNECT_TIMEOUT_S
        if is_final:
            text = f"Not connected yet; the node keeps retrying. {reasons}"
            return ConnectionSummary(text, is_rejected, reasons=reasons)
        time.sleep(_POLL_S)


def _has_accepted(row: TargetReport) -> bool:
    """Return True if a target has a link to this host, or has referred it to other peers."""
    return row["state"] == "established" or (row["given"] and row["state"] == "resting")


def _has_rejected(row: TargetReport) -> bool:
    """Return True if a target has refused this host, and not merely one more link."""
    return row["state"] == "failed" and CloseCode.TOO_MANY_LINKS.text not in row["reason"]


def has_link() -> bool:
    """Return True if the node is running, and is connected to a peer."""
    with contextlib.suppress(ApiError):
        return any(row["state"] == "established" for row in Client(paths.API).targets())
    return False


def knows_peers() -> bool:
    """Return True if the running node has the record of another peer, reachable or not."""
    with contextlib.suppress(ApiError):
        return len(Client(paths.API).report()["peers"]) > 1
    return False


def wait_for_final_mtu() -> None:
    """Wait briefly until a node that has joined a mesh runs with that mesh's MTU."""
    deadline = time.monotonic() + _CONNECT_TIMEOUT_S
    while time.monotonic() < deadline and (record := read_mtu_record(paths.STATE_DIR)):
        with contextlib.suppress(ApiError):
            if record.is_final and Client(paths.API).report()["mtu"] == record.mtu:
                return
        time.sleep(_POLL_S)


def get_allocated_addresses(*, wait: bool) -> list[Interface]:
    """Return the overlay addresses that IPAM has allocated to this host, in ascending order."""
    client = Client(paths.API)
    deadline = time.monotonic() + (_CONNECT_TIMEOUT_S if wait else 0.0)
    with contextlib.suppress(ApiError):
        while True:
            allocated = client.call("GET", "/v1/ipam/lookup", {"id": HOST})["addresses"]
            assigned = map(ip_interface, client.report().get("overlay_networks", []))
            found = [address for address in assigned if str(address.ip) in allocated]
            if found or time.monotonic() >= deadline:
                return sorted(found, key=lambda address: (address.version, int(address)))
            time.sleep(_POLL_S)
    return []


def get_warnings() -> list[str]:
    """Return the warnings in the node's report, which mostly concern suspicious settings."""
    with contextlib.suppress(ApiError):
        return Client(paths.API).report().get("warnings", [])
    return []


def get_firewall_troubles(*, wait: bool) -> list[TroubleReport]:
    """Return the node's firewall troubles. Set ``wait`` if it has just received its address."""
    if wait:
        with contextlib.suppress(ApiError):  # The report says why the feature is not running.
            Client(paths.API).call("POST", "/v1/firewall/check")
    with contextlib.suppress(ApiError):
        troubles = Client(paths.API).report().get("troubles", [])
        return [trouble for trouble in troubles if trouble["id"] in _FIREWALL_TROUBLES]
    return []


def format_trouble(trouble: TroubleReport) -> str:
    """Format a trouble's text, advice and command, one per line."""
    # Do not indent the command: scripts take the indented lines for the join command.
    lines = f"Warning: {trouble['text']} ({trouble['id']}).", trouble["advice"], trouble["command"]
    return "\n".join(filter(None, lines))


def advise_on_secret_change(secret: Path, previous_settings: Mapping[str, object]) -> str:
    """Return the warning for an ordered change of the password or key that no peer has accepted."""
    text = f"no peer accepts the new {secret.name} yet; change it on all hosts (docs/security.md)"
    option = f"{secret.name}-file"
    files = as_list(previous_settings.get(option))
    if files == [str(secret)]:
        files = [str(paths.get_backup_path(secret))]
    if len(files) == 1:
        text += f", or revert with `meshnet install --{option} {shlex.quote(files[0])}`"
    return text


def build_join_command(
    config: NodeConfig,
    key_files: Sequence[str],
    command: Sequence[str],
    allocated: Sequence[Interface] = (),
) -> str | None:
    """Build the command that joins another host to the mesh; None without an address or secret."""
    address = _get_advertised_address()
    if address is None:
        return None
    words = [*command, "install", address]
    # Skip prefixes that are too long to leave an address for another host.
    networks = dict.fromkeys(
        each.network for each in config.addresses if each.network.num_addresses > 2
    )
    fixed = [f"--address={network}" for network in networks if network != DEFAULT_RANGES[0]]
    words += [*fixed, "--address=auto"] if fixed and allocated else fixed
    words += [
        f"{RANGE.option}={a.network}" for a in allocated[:1] if a.network != DEFAULT_RANGES[0]
    ]
    words += [f"{ACCEPT_ROUTES.option}={each}" for each in config.settings[ACCEPT_ROUTES]]
    words += [f"{ACCEPT_DOMAINS.option}={each}" for each in config.settings[ACCEPT_DOMAINS]]
    # These settings must match on all hosts.
    mesh, defaults = config.mesh, MeshConfig()
    words += [f"--network={mesh.network}"] if mesh.network != defaults.network else []
    words += [f"--owner={mesh.owner}"] if mesh.owner is not None else []
    words += [f"--mtu={mesh.mtu}"] if mesh.mtu != defaults.mtu else []
    if mesh.password is not None:
        return pipe_password(words, mesh.password)
    if mesh.is_open and mesh.open:
        return shlex.join([*words, "--open"])
    # The operator copies the key file.
    return shlex.join([*words, f"--key-file={key_files[0]}"]) if key_files else None


def _get_advertised_address() -> str | None:
    """Return the node's first advertised address, which is the most likely to be reachable."""
    client = Client(paths.API)
    deadline = time.monotonic() + _SCAN_TIMEOUT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(ApiError):
            if addresses := client.report()["addresses"]:
                return addresses[0].removesuffix(_DEFAULT_PORT_SUFFIX)
        time.sleep(_POLL_S)
    return None
