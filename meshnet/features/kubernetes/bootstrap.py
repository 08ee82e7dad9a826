"""``python -m meshnet.features.kubernetes.bootstrap NODE_ARGUMENTS...``: prepares a node's start.

It waits until it knows the key and the pod range, from the API server or else from the node's last
run, and prints the node's additional environment variables as a JSON object. It writes only to the
pod's private directory, because the previous pod's node may still be using the state directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import sys
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from ipaddress import IPv4Network, IPv6Network, ip_network
from pathlib import Path
from typing import Any

from meshnet._util.backoff import compute_backoff_s
from meshnet.errors import ConfigError, MeshError, shorten
from meshnet.features import load
from meshnet.features.ipam import IPV6_RANGE, RANGE, can_pair
from meshnet.features.kubernetes import (
    API_SERVER,
    CREDENTIALS,
    NO_NETWORK_POLICY,
    NODE_NAME,
    pod_layout,
)
from meshnet.features.kubernetes.api.client import KubernetesApi
from meshnet.features.kubernetes.api.errors import ApiStatusError, KubernetesError
from meshnet.features.kubernetes.event_queue import build_event
from meshnet.features.kubernetes.membership.keyring import MeshSecret
from meshnet.features.kubernetes.membership.rotation import sync_secret
from meshnet.features.kubernetes.membership.secret import KEYRING, SECRET_NAME, check_storable
from meshnet.features.kubernetes.membership.snapshot import (
    KEY_FILES,
    Snapshot,
    derive_key,
    read_authority,
    read_snapshot,
    write_key_files,
    write_snapshot,
)
from meshnet.features.kubernetes.node_status import record_event
from meshnet.features.kubernetes.objects import (
    check_for_network_policies,
    fetch_cluster_uid,
    fetch_node,
)
from meshnet.features.kubernetes.policy.marker import read_marker, write_marker
from meshnet.features.kubernetes.ranges import (
    DEFAULT_RANGE,
    check_default_range,
    check_node_ranges,
    fetch_pod_ranges,
)
from meshnet.ids import Network
from meshnet.linux.fastpath.underlay_mtu import choose_overlay_mtu
from meshnet.settings.core import KEY_FILE, MTU, NETWORK, PEERS, SECRETS, STATE_DIR
from meshnet.settings.options import EXIT_USAGE, NodeConfig, build_config, fail
from meshnet.settings.parsing import AUTO
from meshnet.settings.pod import POD_DIR
from meshnet.settings.setting import Settings
from meshnet.settings.sources import COMMAND_LINE, MergedSettings, read_sources
from meshnet.troubles import Trouble

# A host with a snapshot waits this long for an API server that hangs, while its node may be down.
_REQUEST_TIMEOUT_S = 5.0
MIN_BACKOFF_S = 0.25
MAX_BACKOFF_S = 5.0
_PROGRAM = "meshnet.bootstrap"


class _PoliciesForbiddenError(KubernetesError):
    """The service account may not list NetworkPolicies, and this host has never listed them."""


class Bootstrap:
    """Obtains the snapshot for one start of a node."""

    def __init__(
        self,
        api: KubernetesApi,
        settings: Settings,
        own_secret: MeshSecret | None,
        *,
        has_mtu: bool = False,
    ) -> None:
        self._has_mtu = has_mtu
        self._api = api
        self._namespace = api.namespace
        self._settings = settings
        self._own_secret = own_secret
        self._has_recorded_event = False
        self.has_moved = False
        """True if this host was in another cluster at its last run."""
        configured = settings[RANGE]
        self._configured_range = None if configured == AUTO else configured
        self._previous = read_snapshot(settings[STATE_DIR])

    async def obtain_snapshot(self) -> Snapshot:
        """Return the API server's snapshot, or else the last run's; retry until there is one."""
        retries, logged = 0, ""
        while True:
            try:
                return await self._fetch_snapshot()
            except MeshError as error:
                may_start = not isinstance(error, _PoliciesForbiddenError)
                if may_start and (snapshot := self._reuse_snapshot()) is not None:
                    _log(f"starting with the key and the range of the last run: {error}")
                    return snapshot
                if str(error) != logged:
                    _log(f"waiting for the API server: {error}")
                logged, retry_after_s = str(error), getattr(error, "retry_after_s", 0.0)
            backoff_s = compute_backoff_s(retries, min_s=MIN_BACKOFF_S, max_s=MAX_BACKOFF_S)
            await asyncio.sleep(max(retry_after_s, backoff_s * random.uniform(0.5, 1.0)))
            retries += 1

    def _reuse_snapshot(self) -> Snapshot | None:
        previous, credentials = self._previous, self._settings[CREDENTIALS]
        if previous is None or previous.authority not in ("", read_authority(credentials)):
            return None
        pod_range = self._configured_range or previous.pod_range
        ipv6_range = self._choose_ipv6_range(pod_range, _list_ranges(previous))
        return previous.replaced(
            pod_range=pod_range, ipv6_range=ipv6_range, own_secret=self._own_secret
        )

    async def _fetch_snapshot(self) -> Snapshot:
        cluster_uid = await fetch_cluster_uid(self._request)
        if self._previous is not None and self._previous.cluster_uid != cluster_uid:
            self._previous, self.has_moved = None, True
            write_marker(self._settings[STATE_DIR], has_policies=None)
        node = await fetch_node(self._request, self._settings[NODE_NAME])
        addresses = node.addresses if node is not None else ()
        published, source = await self._fetch_published_ranges()
        pod_range, range_source = await self._choose_range(published, source, addresses)
        ipv6_range = self._choose_ipv6_range(pod_range, published)
        if not self._settings[NO_NETWORK_POLICY]:
            await self._update_marker()
        local = self._previous.keyring if self._previous is not None else None
        mtu = self._choose_mtu(addresses)
        plan = await sync_secret(self._request, self._namespace, local, "", self._own_secret, mtu)
        key_source = f"the Secret {self._namespace}/{SECRET_NAME}"
        if plan.keyring is None:
            raise ConfigError(f"{key_source} is invalid: {plan.error}")
        _log(f"the key is from {key_source}; the range is {pod_range}, from {range_source}")
        if ipv6_range not in (None, pod_range):
            _log(f"pods also get an address in {ipv6_range}")
        snapshot = Snapshot(
            *(cluster_uid, pod_range, addresses, plan.keyring),
            *(self._own_secret, ipv6_range, read_authority(self._settings[CREDENTIALS])),
        )
        if snapshot.dissents and plan.keyring.is_automatic:
            _log("the mesh changes to this pod's password or key once all pods have it")
        elif snapshot.dissents:
            _log(f"this pod's password or key is not in effect, as {key_source} specifies another")
        return snapshot

    def _choose_mtu(self, addresses: Sequence[str]) -> int:
        """Return the overlay MTU for a new cluster's keyring, or 0 if it needs none."""
        if self._has_mtu or self._settings[PEERS]:
            return 0
        mtu = choose_overlay_mtu(addresses)
        return mtu if mtu != MTU.default else 0

    async def _update_marker(self) -> None:
        """Record whether policies exist, as the API server may fail before the node lists them."""
        state_dir = self._settings[STATE_DIR]
        try:
            write_marker(state_dir, has_policies=await check_for_network_policies(self._request))
        except ApiStatusError as error:
            if error.status != HTTPStatus.FORBIDDEN:
                raise
            # The node would admit no pod. Waiting here stalls the rollout, and keeps the old pod.
            if read_marker(state_dir) is None:
                raise _PoliciesForbiddenError(
                    "the service account may not list NetworkPolicies: apply the whole manifest, "
                    f"or set {NO_NETWORK_POLICY.variable}"
                ) from None

    async def _fetch_published_ranges(self) -> tuple[Sequence[Network], str]:
        """Return the cluster's pod ranges and their source. Raises KubernetesError, ConfigError."""
        try:
            return await fetch_pod_ranges(self._request)
        except (ConfigError, ApiStatusError) as error:
            # The option is the remedy for a ConfigMap that is invalid or forbidden.
            is_lasting = (
                not isinstance(error, ApiStatusError) or error.status == HTTPStatus.FORBIDDEN
            )
            if self._configured_range is None or not is_lasting:
                raise
            return _list_ranges(self._previous), ""

    def _choose_ipv6_range(
        self, pod_range: Network, published: Sequence[Network]
    ) -> IPv6Network | None:
        """Return the pods' IPv6 range, or None. Raises ConfigError if the option does not fit."""
        configured = self._settings[IPV6_RANGE]
        if configured is not None and not can_pair(pod_range, configured):
            raise ConfigError(
                f"{IPV6_RANGE.option} {configured} does not fit the range {pod_range}"
            )
        for each in (configured, pod_range, *published):
            if isinstance(each, IPv6Network) and can_pair(pod_range, each):
                return each
        return None

    async def _choose_range(
        self, published: Sequence[Network], source: str, addresses: Sequence[str]
    ) -> tuple[Network, str]:
        """Return the range to allocate from and its source. Raises KubernetesError, ConfigError."""
        if self._configured_range is not None:
            return self._configured_range, RANGE.option
        if published:
            # A mesh keeps its range, even if an IPv6-only cluster gains an IPv4 range.
            if self._previous is not None and self._previous.pod_range in published:
                return self._previous.pod_range, source
            return min(published, key=lambda each: each.version), source
        # A mesh keeps its first range, so a new host must not start with a default that conflicts.
        if self._previous is None and (trouble := await self._check_default_range(addresses)):
            if not self._has_recorded_event:
                node_name = self._settings[NODE_NAME]
                with contextlib.suppress(KubernetesError):  # The next attempt retries.
                    await record_event(self._request, node_name, build_event(node_name, trouble))
                    self._has_recorded_event = True
            raise ConfigError(f"{trouble.text}. {trouble.advice}")
        return DEFAULT_RANGE, "the default"

    async def _check_default_range(self, addresses: Sequence[str]) -> Trouble | None:
        """Return why this host must not start with the default range, or None."""
        if trouble := await check_default_range(self._request, map(ip_network, addresses)):
            return trouble
        if (trouble := await check_node_ranges(self._request)) is None:
            return None
        # With a keyring, the cluster already has a mesh, which a new Node must be able to join.
        path = f"/api/v1/namespaces/{self._namespace}/secrets/{SECRET_NAME}"
        secret = await self._request("GET", path, None)
        return None if KEYRING in (secret.get("data") or {}) else trouble

    async def _request(self, method: str, path: str, body: object) -> Any:
        return self._api.request(method, path, body)  # No other task runs, so it may block.


def _list_ranges(snapshot: Snapshot | None) -> list[Network]:
    return list(filter(None, (snapshot.pod_range, snapshot.ipv6_range))) if snapshot else []


def prepare_node(arguments: Sequence[str], environment: Mapping[str, str]) -> dict[str, str]:
    """Fill the pod's directory, and return the node's variables. Raises ConfigError or OSError."""
    merged = read_sources(arguments, environment, load)
    config = build_config(merged, environment)
    settings = config.settings
    if not settings[NODE_NAME]:
        raise ConfigError(f"the Node's name is missing: set {NODE_NAME.option}")
    # A variable cannot override `auto` on the command line, which would permit fallback ranges.
    given = merged.given.get(RANGE.name)
    is_unset = given is None or (given.value == AUTO and given.source != COMMAND_LINE)
    if not (is_unset or isinstance(settings[RANGE], IPv4Network | IPv6Network)):
        raise ConfigError(
            f"invalid {RANGE.option} for pods: expected a range; omit it for the cluster's"
        )
    own_secret = _find_own_secret(merged, config)
    server, credentials = settings[API_SERVER], settings[CREDENTIALS]
    with KubernetesApi(server, credentials, timeout_s=_REQUEST_TIMEOUT_S) as api:
        bootstrap = Bootstrap(api, settings, own_secret, has_mtu=config.has_mtu)
        snapshot = asyncio.run(bootstrap.obtain_snapshot())
    pod_dir = settings[POD_DIR] or Path(pod_layout.POD_DIR)
    pod_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_snapshot(pod_dir, snapshot)
    if bootstrap.has_moved:
        (pod_dir / pod_layout.FORMER_CLUSTER_FILE).touch(0o600)
    keys = (derive_key(secret, settings[NETWORK]) for secret in snapshot.keyring.secrets)
    write_key_files(pod_dir, tuple(keys))
    # An empty variable counts as unset, so the node reads only the keyring's files.
    variables = {setting.variable: "" for setting in SECRETS}
    # A cluster that dials outside peers joins their mesh, so its nodes adopt that mesh's MTU.
    if not config.has_mtu and (snapshot.keyring.overlay_mtu or not settings[PEERS]):
        variables[MTU.variable] = str(snapshot.keyring.overlay_mtu or MTU.default)
    if snapshot.ipv6_range is not None:
        variables[IPV6_RANGE.variable] = str(snapshot.ipv6_range)
    return variables | {
        KEY_FILE.variable: ",".join(str(pod_dir / name) for name in KEY_FILES),
        POD_DIR.variable: str(pod_dir),
        RANGE.variable: str(snapshot.pod_range),
    }


def _find_own_secret(merged: MergedSettings, config: NodeConfig) -> MeshSecret | None:
    """Return the password or key in the pod's options, or None. Raises ConfigError."""
    for setting in SECRETS:
        # The variable that names the keyring's files cannot override the command line.
        if (given := merged.given.get(setting.name)) and given.source == COMMAND_LINE:
            raise ConfigError(f"a pod cannot take {setting.option}: set {setting.variable} instead")
    if len(config.secret_sources) > 1:
        raise ConfigError(
            "a pod takes one password or key: keep only the new one, and the nodes rotate to it"
        )
    if (secret := config.mesh.secrets[0]) is not None:
        check_storable(secret)
    return secret


def _log(message: str) -> None:
    sys.stderr.write(f"{_PROGRAM}: {shorten(message)}\n")


def main() -> None:
    """Print the node's variables. Exit with status 2 for invalid settings, 1 for a disk error."""
    try:
        variables = prepare_node(sys.argv[1:], os.environ)
    except ConfigError as error:
        fail(str(error), EXIT_USAGE, program=_PROGRAM)
    except OSError as error:
        fail(
            f"cannot write the pod's directory: {error}; mount an emptyDir there", program=_PROGRAM
        )
    sys.stdout.write(json.dumps(variables) + "\n")


if __name__ == "__main__":
    main()
