"""Polls the Secret, applies its keyring to the running mesh, and advances a key rotation."""

from __future__ import annotations

import asyncio
import logging
import os
import random
import time
from collections.abc import Iterable, Iterator
from http import HTTPStatus
from typing import NoReturn

import attrs

from meshnet.aio import clock
from meshnet.aio.mesh import Mesh
from meshnet.features.kubernetes.api.errors import ApiStatusError, ApiUnreachableError
from meshnet.features.kubernetes.cluster import Cluster
from meshnet.features.kubernetes.membership.keyring import Keyring, MeshSecret
from meshnet.features.kubernetes.membership.secret import (
    FIELDS,
    PAUSE_AFTER,
    SECRET_NAME,
    SecretPlan,
    plan_secret,
)
from meshnet.features.kubernetes.membership.snapshot import SnapshotStore
from meshnet.features.kubernetes.membership.tracker import Member, MemberTracker
from meshnet.features.kubernetes.objects import Request
from meshnet.settings.secret_files import check_passwords
from meshnet.troubles import Trouble

# RBAC allows no watch. Each member adds a second to the interval, so the whole cluster reads the
# Secret about once per second; the others learn of a change from the first reader's revision.
MIN_POLL_INTERVAL_S = 5.0
POLL_S_PER_MEMBER = 1.0
# Spreads the reads that follow a change, to about 50 per second.
_JITTER_S_PER_MEMBER = 0.02
CHECK_INTERVAL_S = 0.5
# Longer than `kubectl delete` followed by `kubectl apply`, and than a step of a rotation.
TROUBLE_DELAY_S = 30.0
# Longer than the rolling update of a few dozen Nodes.
ROLLOUT_TROUBLE_DELAY_S = 300.0
# Long enough to update the hosts outside the cluster.
PAUSE_TROUBLE_DELAY_S = 3600.0
_MAX_ATTEMPTS = 5
_MAX_NAMED = 5

_log = logging.getLogger("meshnet")


async def sync_secret(
    request: Request,
    namespace: str,
    local: Keyring | None,
    applied_by_all: str = "",
    proposed: MeshSecret | None = None,
    overlay_mtu: int = 0,
) -> SecretPlan:
    """Read the Secret, update it if necessary, and return the plan that it then matches.

    An immutable Secret yields the operator's secret alone, with an error. Raises KubernetesError.
    """
    path, attempts = f"/api/v1/namespaces/{namespace}/secrets/{SECRET_NAME}", 0
    while True:
        secret = await request("GET", path, None)
        data = secret.get("data") or {}
        plan = plan_secret(
            data, local, applied_by_all, time.time(), os.urandom, proposed, overlay_mtu
        )
        if plan.data == data:
            return plan
        if secret.get("immutable"):
            return _plan_immutable(data, local)
        try:
            await request("PUT", path, {**secret, "data": plan.data})
        except ApiStatusError as error:
            attempts += 1
            if error.status != HTTPStatus.CONFLICT or attempts == _MAX_ATTEMPTS:
                raise
        else:
            return plan


def _plan_immutable(data: dict[str, str], local: Keyring | None) -> SecretPlan:
    plan = plan_secret(data, None, "", time.time(), os.urandom)
    keyring, error = plan.keyring, "it is immutable; create it again without `immutable`"
    # No other node would learn of a generated key.
    if keyring is None or keyring.is_automatic or (local and local.secrets == keyring.secrets):
        keyring = local
    return SecretPlan(data, keyring, plan.error or error)


class KeyRotator:
    """Keeps the mesh's secrets equal to the Secret's keyring, or to the last one that it held."""

    def __init__(
        self, mesh: Mesh, cluster: Cluster, tracker: MemberTracker, store: SnapshotStore
    ) -> None:
        self._mesh = mesh
        self._cluster = cluster
        self._tracker = tracker
        self._store = store
        self._plan = SecretPlan({}, None)
        self._request_error = ""

    async def run(self, cluster_uid: str) -> NoReturn:
        """Read the Secret periodically, and soon after any sign that it has changed or may."""
        read_at, handled = 0.0, set[tuple[str, bool]]()
        while True:
            members = self._tracker.list_reachable().values()
            applied_by_all = self._tracker.find_revision_applied_by_all(clock.now())
            signs = {(member.revision, False) for member in members} | {(applied_by_all, True)}
            if signs - handled:
                await asyncio.sleep(random.uniform(0, len(members) * _JITTER_S_PER_MEMBER))
            if signs - handled or clock.now() >= read_at:
                delay_s = await self._sync(cluster_uid)
                read_at, handled = clock.now() + delay_s * random.uniform(1.0, 1.25), signs
            await self.apply_keys()
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def _sync(self, cluster_uid: str) -> float:
        """Synchronise with the Secret once, and return the delay until the next read."""
        await self._store.update_authority()
        snapshot = self._store.snapshot
        # A host that was moved from another cluster must not bring that cluster's key.
        local = snapshot.keyring if snapshot.cluster_uid == cluster_uid else None
        applied_by_all = self._tracker.find_revision_applied_by_all(clock.now())
        proposed = None if self._tracker.list_consenters(clock.now()) else snapshot.own_secret
        try:
            plan = await sync_secret(
                self._cluster.request, self._cluster.namespace, local, applied_by_all, proposed
            )
        except ApiUnreachableError:  # The watches report an outage.
            return MIN_POLL_INTERVAL_S
        except ApiStatusError as error:
            self._request_error = str(error)
            return max(MIN_POLL_INTERVAL_S, error.retry_after_s)
        self._plan, self._request_error = plan, ""
        if plan.keyring is not None:
            await self._store.update(cluster_uid=cluster_uid, keyring=plan.keyring)
            if local is None or plan.keyring.secrets != local.secrets:
                _log.info("keyring changed", extra={"text": _describe_step(plan.keyring)})
        return max(MIN_POLL_INTERVAL_S, len(self._tracker.list_reachable()) * POLL_S_PER_MEMBER)

    async def apply_keys(self) -> None:
        """Make the mesh use the keyring, even if a `meshnet reload` has read older key files."""
        keys, config = self._store.keys, self._mesh.config
        if config.secrets != keys:
            await self._mesh.reload(
                attrs.evolve(config, password=None, psk=keys[0], also_accept=keys[1:])
            )

    def find_applied_revision(self) -> str | None:
        """Return the revision of the keyring that the mesh uses, or None while it is changing."""
        is_applied = self._mesh.config.secrets == self._store.keys
        return self._store.snapshot.keyring.revision if is_applied else None

    def report(self) -> dict[str, object] | None:
        """Return the progress of the key rotation, or None if there is none."""
        keyring = self._store.snapshot.keyring
        if not keyring.step:
            return None
        revisions = [
            member.revision for member in self._tracker.members.values() if member.revision
        ]
        revisions.append(self.find_applied_revision() or "")
        return {
            "step": keyring.step,
            "paused": keyring.is_paused,
            "applied": revisions.count(keyring.revision),
            "nodes": len(revisions),
        }

    def find_troubles(self) -> Iterator[Trouble]:
        """Yield the health warnings about the Secret and about a rotation that does not finish."""
        plan, name = self._plan, f"the Secret {self._cluster.namespace}/{SECRET_NAME}"
        if self._request_error:
            text = f"cannot synchronise {name}, so the key cannot change: {self._request_error}"
            advice = "Apply the manifest again. The nodes restore their key into an empty Secret."
            yield Trouble(
                "kubernetes-secret-unavailable", text, advice=advice, lasts_s=TROUBLE_DELAY_S
            )
            return
        if plan.error:
            advice = "Correct the Secret. The nodes keep their current key until then."
            yield Trouble(
                "kubernetes-secret-invalid", f"{name} is invalid: {plan.error}", advice=advice
            )
        elif unknown := sorted(plan.data.keys() - set(FIELDS)):
            text = f"{name} has unknown fields: {', '.join(unknown[:_MAX_NAMED])}"
            advice = "Name the field key or password, or remove it."
            yield Trouble("kubernetes-secret-invalid", text, advice=advice)
        if plan.keyring is not None and (warnings := check_passwords([plan.keyring.target])):
            advice = "Correct the password, unless all hosts use it in exactly this form."
            yield Trouble("password-doubt", "; ".join(warnings), advice=advice)
        if plan.is_pending and (laggards := self._tracker.list_laggards(clock.now())):
            text = f"the key rotation waits for the Nodes {_format_nodes(laggards)}"
            advice = "Check that their meshnet pods run and can reach the API server."
            yield Trouble(
                "kubernetes-key-rotation-stalled", text, advice=advice, lasts_s=TROUBLE_DELAY_S
            )
        if self._store.snapshot.keyring.is_paused:
            text = "the key rotation is paused, so the old key is still accepted"
            advice = f"Remove the field {PAUSE_AFTER} from {name}."
            delay_s = PAUSE_TROUBLE_DELAY_S
            yield Trouble("kubernetes-key-rotation-paused", text, advice=advice, lasts_s=delay_s)
        if self._store.snapshot.dissents:
            yield from self._find_dissent_troubles(name)

    def _find_dissent_troubles(self, secret_name: str) -> Iterator[Trouble]:
        text = "the password or key in this pod's variables is not in effect"
        if not self._store.snapshot.keyring.is_automatic:
            text += f", as {secret_name} specifies another"
            advice = "Remove the variable, or the field key or password of that Secret."
            yield Trouble(
                "kubernetes-password-unused", text, advice=advice, lasts_s=TROUBLE_DELAY_S
            )
        elif consenters := self._tracker.list_consenters(clock.now()):
            text += f" until the Nodes {_format_nodes(consenters)} have it too"
            advice = "Complete the rollout, or restart the meshnet pods on those Nodes."
            delay_s = ROLLOUT_TROUBLE_DELAY_S
            yield Trouble("kubernetes-password-unused", text, advice=advice, lasts_s=delay_s)


def _format_nodes(members: Iterable[Member]) -> str:
    return ", ".join(sorted(member.node for member in members)[:_MAX_NAMED])


def _describe_step(keyring: Keyring) -> str:
    """Describe the progress of a key rotation, without revealing a secret."""
    if len(keyring.secrets) == 1:
        return "only the current secret is accepted"
    offered = "new" if keyring.secrets[0] == keyring.target else "old"
    return f"the {offered} secret is offered, and both are accepted"
