"""Turns the dial targets that are due into TCP connection requests for the I/O driver."""

from __future__ import annotations

from meshnet.core.discovery.target import DialFailure
from meshnet.core.discovery.targets import Targets
from meshnet.core.links.manager import LinkManager
from meshnet.core.links.pruning import LinkPruner
from meshnet.core.links.tunnels import Tunnels
from meshnet.values import Value


class Dial(Value):
    """A request to open a TCP connection; report it with `Engine.link_opened` or `dial_failed`.

    ``turn`` counts the target's earlier dials, so the driver can rotate through a name's addresses.
    """

    target_id: int
    host: str
    port: int
    turn: int = 0


class Dialer:
    """Queues a TCP connection request for each due dial target, subject to the link limit."""

    def __init__(
        self,
        targets: Targets,
        links: LinkManager,
        tunnels: Tunnels,
        pruner: LinkPruner,
        conn_limit: int,
    ) -> None:
        self._targets = targets
        self._links = links
        self._tunnels = tunnels
        self._pruner = pruner
        self._conn_limit = conn_limit
        self._dials: list[Dial] = []

    def poll(self, now: float, overload_backoff_s: float) -> None:
        """Queue dials for the due tunnels and targets; fail the targets beyond the link limit."""
        self._dials += [Dial(dial_id, *address) for dial_id, address in self._tunnels.poll(now)]
        for target in self._targets.pop_due_targets(now, overload_backoff_s):
            if self._links.is_full and self._pruner.select_eviction(target.peer) is None:
                reason = (
                    f"not dialled: the limit of {self._conn_limit} links is reached (--conn-limit)"
                )
                self._targets.failed(
                    target.id, reason, now, rejected=False, failure=DialFailure.CONN_LIMIT
                )
            else:
                address = target.dialled or target.address
                self._dials.append(Dial(target.id, *address, turn=target.dials - 1))

    def drain(self) -> list[Dial]:
        dials, self._dials = self._dials, []
        return dials
