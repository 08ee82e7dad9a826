"""``python -m meshnet.features.kubernetes.bootstrap NODE_ARGUMENTS...``: prepares a node's start.

It waits until it knows the key and the pod range, from the API server or else from the node's last
run, and prints the node's additional environment variables as a JSON object. It writes only to the
pod's private directory, because the previous pod's node may still be using the state directory.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import sys
from collections.abc import Mapping, Sequence
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any

from meshnet.backoff import compute_backoff_s
from meshnet.errors import ConfigError, MeshError, shorten
from meshnet.features import load
from meshnet.features.ipam import DEFER_INIT, RANGE
from meshnet.features.kubernetes import API_SERVER, CREDENTIALS, NODE_NAME, POD_DIR, pod_layout
from meshnet.features.kubernetes.api.client import KubernetesApi
from meshnet.features.kubernetes.membership.rotation import sync_secret
from meshnet.features.kubernetes.membership.secret import SECRET_NAME
from meshnet.features.kubernetes.membership.snapshot import (
    KEY_FILES,
    Snapshot,
    derive_key,
    read_snapshot,
    write_key_files,
    write_snapshot,
)
from meshnet.features.kubernetes.objects import fetch_cluster_uid, fetch_node
from meshnet.features.kubernetes.ranges import choose_pod_range
from meshnet.settings.core import KEY_FILE, NETWORK, STATE_DIR
from meshnet.settings.options import EXIT_USAGE, build_config, fail
from meshnet.settings.parsing import AUTO
from meshnet.settings.setting import Settings
from meshnet.settings.sources import COMMAND_LINE, read_sources

# A host with a snapshot waits this long for an API server that hangs, while its node may be down.
_REQUEST_TIMEOUT_S = 5.0
MIN_BACKOFF_S = 0.25
MAX_BACKOFF_S = 5.0
_PROGRAM = "meshnet.bootstrap"


class Bootstrap:
    """Obtains the snapshot for one start of a node."""

    def __init__(self, api: KubernetesApi, settings: Settings, *, has_own_secret: bool) -> None:
        self._api = api
        self._namespace = api.namespace
        self._settings = settings
        self._has_own_secret = has_own_secret
        self._previous = read_snapshot(settings[STATE_DIR])

    async def obtain_snapshot(self) -> Snapshot:
        """Return the API server's snapshot, or else the last run's; retry until there is one."""
        retries, logged = 0, ""
        while True:
            try:
                return await self._fetch_snapshot()
            except MeshError as error:
                if (snapshot := self._reuse_snapshot()) is not None:
                    _log(f"starting with the key and the range of the last run: {error}")
                    return snapshot
                if str(error) != logged:
                    _log(f"waiting for the key and the range: {error}")
                logged, retry_after_s = str(error), getattr(error, "retry_after_s", 0.0)
            backoff_s = compute_backoff_s(retries, min_s=MIN_BACKOFF_S, max_s=MAX_BACKOFF_S)
            await asyncio.sleep(max(retry_after_s, backoff_s * random.uniform(0.5, 1.0)))
            retries += 1

    def _reuse_snapshot(self) -> Snapshot | None:
        previous = self._previous
        if previous is None or (previous.keyring is None and not self._has_own_secret):
            return None
        if isinstance(configured := self._settings[RANGE], IPv4Network):
            previous = previous.replaced(pod_range=configured)
        return previous.replaced(keyring=None) if self._has_own_secret else previous

    async def _fetch_snapshot(self) -> Snapshot:
        cluster_uid = await fetch_cluster_uid(self._request)
        if self._previous is not None and self._previous.cluster_uid != cluster_uid:
            self._previous = None  # This host has been moved from another cluster.
        node = await fetch_node(self._request, self._settings[NODE_NAME])
        pod_range, range_source = self._settings[RANGE], RANGE.option
        if not isinstance(pod_range, IPv4Network):
            pod_range, range_source = await choose_pod_range(self._request)
        keyring, key_source = None, "the node's options"
        if not self._has_own_secret:
            local = self._previous.keyring if self._previous is not None else None
            plan = await sync_secret(self._request, self._namespace, local)
            keyring, key_source = plan.keyring, f"the Secret {self._namespace}/{SECRET_NAME}"
            if keyring is None:
                raise ConfigError(f"{key_source} is invalid: {plan.error}")
        _log(f"the key is from {key_source}; the range is {pod_range}, from {range_source}")
        return Snapshot(cluster_uid, pod_range, node.addresses if node else (), keyring)

    async def _request(self, method: str, path: str, body: object) -> Any:
        return self._api.request(method, path, body)  # No other task runs, so it may block.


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
    if not (is_unset or isinstance(settings[RANGE], IPv4Network)):
        raise ConfigError(
            f"invalid {RANGE.option} for pods: expected an IPv4 range; omit it for the cluster's"
        )
    server, credentials = settings[API_SERVER], settings[CREDENTIALS]
    with KubernetesApi(server, credentials, timeout_s=_REQUEST_TIMEOUT_S) as api:
        bootstrap = Bootstrap(api, settings, has_own_secret=not config.mesh.is_open)
        snapshot = asyncio.run(bootstrap.obtain_snapshot())
    pod_dir = settings[POD_DIR] or Path(pod_layout.POD_DIR)
    pod_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_snapshot(pod_dir, snapshot)
    variables = {
        POD_DIR.variable: str(pod_dir),
        RANGE.variable: str(snapshot.pod_range),
        DEFER_INIT.variable: "1",
    }
    if snapshot.keyring is not None:
        keys = (derive_key(secret, settings[NETWORK]) for secret in snapshot.keyring.secrets)
        write_key_files(pod_dir, tuple(keys))
        variables[KEY_FILE.variable] = ",".join(str(pod_dir / name) for name in KEY_FILES)
    return variables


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
