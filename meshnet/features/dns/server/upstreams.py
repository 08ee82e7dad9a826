"""Tracks which upstream DNS servers respond, and excludes those that form a forwarding loop.

A loop probe queries a unique random name. It is sent ahead of a real query, so it returns first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from meshnet._util.hostnames import Labels
from meshnet.ids import join_host_port
from meshnet.troubles import Trouble
from meshnet.values import Mutable

Server = tuple[str, int]

# Probe rarely while healthy, but soon after a failure, because loops cause failures.
PROBE_INTERVAL_S = 300.0
SUSPECT_PROBE_INTERVAL_S = 1.0
# A looping server is excluded for this long, and then probed again.
LOOP_EXCLUSION_S = 10.0
# A single query may fail only because the authoritative servers for its name are down.
FAILURE_THRESHOLD = 3
# A trouble expires if no query has confirmed it for this long.
TROUBLE_EXPIRY_S = 300.0

_PROBE_ZONE = b"meshnet-loop"
_NEVER = float("-inf")


# Not an attrs class, because attrs would cost the DNS server process 1 MiB.
class _UpstreamState(Mutable):
    probe: Labels
    probed_at: float = _NEVER
    is_suspect: bool = False
    is_responsive: bool = True
    looped_at: float = _NEVER


class Upstreams:
    """Tracks the health of upstream DNS servers. ``rng(n)`` returns n random bytes.

    With a ``domain``, they serve only that one.
    """

    def __init__(self, rng: Callable[[int], bytes], domain: Labels = ()) -> None:
        self._rng = rng
        self._domain = domain
        self._states: dict[Server, _UpstreamState] = {}
        self._unanswered = 0
        self._unanswered_at = _NEVER

    def __iter__(self) -> Iterator[Server]:
        return iter(self._states)

    def set_servers(self, servers: Iterable[Server]) -> None:
        """Set the upstream DNS servers, in order of preference."""
        states = {
            server: self._states.get(server)
            or _UpstreamState((self._rng(8).hex().encode(), _PROBE_ZONE, *self._domain))
            for server in servers
        }
        if list(states) != list(self._states):
            self._states, self._unanswered = states, 0

    def list_candidates(self, now: float) -> list[Server]:
        """Return the upstream DNS servers to try, always in the configured order."""
        return [
            server
            for server, state in self._states.items()
            if now - state.looped_at > LOOP_EXCLUSION_S
        ]

    def is_responsive(self, server: Server) -> bool:
        """Return False if a query to ``server`` has timed out, and it has not responded since."""
        return server in self._states and self._states[server].is_responsive

    def set_responsive(self, server: Server, is_responsive: bool) -> None:
        """Record that ``server`` has sent any response, or that a query to it has timed out."""
        if server in self._states:
            self._states[server].is_responsive = is_responsive

    def take_due_probe(self, server: Server, now: float) -> Labels | None:
        """Return a DNS name that probes ``server`` for a forwarding loop; None if none is due."""
        state = self._states.get(server)
        if state is None:
            return None
        interval_s = SUSPECT_PROBE_INTERVAL_S if state.is_suspect else PROBE_INTERVAL_S
        if now - state.probed_at < interval_s:
            return None
        state.probed_at, state.is_suspect = now, False
        return state.probe

    def detect_loop(self, name: Labels, now: float) -> bool:
        """Return True if a DNS query is this server's own loop probe, and exclude its upstream."""
        for state in self._states.values():
            if name == state.probe:
                state.looped_at, state.is_suspect = now, True
                return True
        return False

    def record_success(self, server: Server, now: float) -> None:
        """Record that an upstream DNS server returned a usable response, positive or negative."""
        self._unanswered = 0
        if (state := self._states.get(server)) and now - state.looped_at > LOOP_EXCLUSION_S:
            state.looped_at = _NEVER

    def record_failure(self, now: float, *, responded: bool) -> None:
        """Record that all DNS upstreams failed a query. ``responded`` means one sent SERVFAIL."""
        self._unanswered, self._unanswered_at = 0 if responded else self._unanswered + 1, now
        for state in self._states.values():
            state.is_suspect = True

    def troubles(self, now: float) -> Iterator[Trouble]:
        looping = [
            s for s, state in self._states.items() if now - state.looped_at < TROUBLE_EXPIRY_S
        ]
        for server in map(_format_server, looping):
            text = f"the upstream DNS server {server} forwards queries back here, and is excluded"
            advice = "Make it forward only mesh names here, or choose another with --dns-upstream."
            advice = "Choose another with `meshnet dns forward`." if self._domain else advice
            yield Trouble("dns-loop", text, about=server, advice=advice)
        is_recent = now - self._unanswered_at < TROUBLE_EXPIRY_S
        if self._unanswered >= FAILURE_THRESHOLD and is_recent and not looping:
            yield self._describe_outage()

    def _describe_outage(self) -> Trouble:
        servers = ", ".join(map(_format_server, self._states))
        domain = b".".join(self._domain).decode()
        reason = f"no response from {servers}" if servers else "this host has no other DNS server"
        names = "external names"
        advice = "Fix connectivity, or set other servers in --dns-upstream or /etc/resolv.conf."
        if domain:
            names = f"the names in {domain}"
            advice = "Check `meshnet dns forwards`, and the route to the servers."
        return Trouble(
            "dns-no-upstream", f"{names} do not resolve: {reason}", about=domain, advice=advice
        )


def _format_server(server: Server) -> str:
    return join_host_port(*server)
