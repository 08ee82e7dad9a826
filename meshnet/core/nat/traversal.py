"""`NatTraversal`, the engine's entry point to this package (wire.md section 4.5).

It answers other peers' checks, and delegates to these components:

- `HolePuncher`: finds direct paths for relayed sessions.
- `NatClassifier`: determines the kind of this host's NAT.
- `Observations`: tracks which peers are behind NAT.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping

import attrs

from meshnet._util.backoff import compute_backoff_s
from meshnet.core.datapath.datapath import DataPath
from meshnet.core.nat.messages import (
    Message,
    Offer,
    Reflect,
    Request,
    Response,
    Status,
    parse_message,
)
from meshnet.core.nat.observations import Observations
from meshnet.core.nat.puncher import HolePuncher
from meshnet.core.nat.spare_ports import SparePorts, bind_endpoint, get_local_port
from meshnet.core.nat.transport import TraversalTransport
from meshnet.core.sessions.manager import SessionManager
from meshnet.core.timers import earliest
from meshnet.core.topology.records import PeerRecord
from meshnet.errors import DropReason
from meshnet.ids import Endpoint, PeerName
from meshnet.ports import Rng
from meshnet.report import NatKind
from meshnet.wire.cursor import MalformedError
from meshnet.wire.session import Session

TRANSMISSIONS_PER_PHASE = 3
MIN_RETRANSMIT_S = 0.2
MAX_REFLECTORS = 3
# An inconclusive test is repeated with backoff, and a conclusive one at the longest interval.
MIN_RETEST_S = 2.0
MAX_RETEST_S = 600.0
# A new mapping may mean that the NAT was replaced or reconfigured.
REMAPPED_RETEST_S = 30.0
# A change among the peers cuts the backoff short, but not for ever.
MAX_PROMPT_RETESTS = 12

_INCONCLUSIVE = (NatKind.UNCLASSIFIED, NatKind.CONE)
_CONTRADICTED_BY_CONE = (NatKind.PORT_RESTRICTED, NatKind.SYMMETRIC)


class _Phase(enum.IntEnum):
    BINDING = 0
    """Learn the spare port's public endpoint from the first observer."""
    FILTERING = 1
    """Have peers send to that endpoint from sources that the spare port has not contacted."""
    MAPPING = 2
    """Learn the public endpoint that other destinations see."""
    DONE = 3


@attrs.define(eq=False, repr=False)
class _Test:
    port: int
    observers: list[tuple[Session, Endpoint]]
    transactions: list[int]
    """One per phase, so that a late response is not mistaken for one of the next phase."""
    phase: _Phase = _Phase.BINDING
    transmissions: int = 0
    binding: Response | None = None
    has_third_party: bool = False
    admitted_hosts: set[str] = attrs.field(factory=set)
    is_mapping_stable: bool | None = None
    is_outdated: bool = False
    """True if a public endpoint has changed since the test began."""

    def classify(self) -> NatKind:
        if self.binding is None:
            return NatKind.UNCLASSIFIED
        if self.is_mapping_stable is False:
            return NatKind.SYMMETRIC
        if self.admitted_hosts - {self.observers[0][1].host}:
            return NatKind.FULL_CONE
        if self.admitted_hosts:
            return NatKind.RESTRICTED if self.has_third_party else NatKind.CONE
        # A NAT that preserves the port has the same mapping for all destinations.
        is_stable = self.is_mapping_stable or self.binding.observed.port == self.port
        return NatKind.PORT_RESTRICTED if is_stable else NatKind.UNCLASSIFIED


class NatClassifier:
    """Keeps `Observations.our_kind` up to date.

    The tests run on a spare port, because the unsolicited packets of the filtering test could
    disturb the mappings of the mesh's port. The result serves diagnosis, and never prevents hole
    punching.
    """

    def __init__(
        self, observations: Observations, transport: TraversalTransport, ports: SparePorts
    ) -> None:
        self.deadline: float | None = None
        self._observations = observations
        self._transport = transport
        self._ports = ports
        self._test: _Test | None = None
        self._public_endpoints: set[Endpoint] = set()
        self._public_hosts: set[str] = set()
        self._classified_hosts: set[str] = set()
        """The public addresses to which the current kind applies."""
        self._retests = 0
        self._finished_at = float("-inf")

    def update(self, now: float) -> None:
        """Schedule a test if a public endpoint has changed, or a new peer may be of help."""
        observations = self._observations
        former, self._public_endpoints = self._public_endpoints, set(observations.public_endpoints)
        hosts = self._public_hosts = {endpoint.host for endpoint in self._public_endpoints}
        # After a move, the observers report the new address one at a time.
        self._classified_hosts &= hosts
        if not hosts:
            self._test = self.deadline = None
            observations.set_our_kind(NatKind.NONE, now)
            return
        if not self._classified_hosts:
            self._classified_hosts, self._retests = set(hosts), 0
            observations.set_our_kind(NatKind.UNCLASSIFIED, now)
        is_recent = self._retests <= MAX_PROMPT_RETESTS
        is_remapped = not self._public_endpoints <= former
        if self._test is not None:
            self._test.is_outdated |= is_remapped
        elif is_recent and observations.our_kind in _INCONCLUSIVE:
            self.deadline = max(now, self._finished_at + MIN_RETEST_S)
        elif is_remapped:
            self.deadline = earliest(self.deadline, max(now, self._finished_at + REMAPPED_RETEST_S))

    def handle_timer(self, now: float) -> None:
        if self.deadline is None or now < self.deadline:
            return
        test = self._test = self._test or self._create_test(now)
        if test is not None and test.transmissions == TRANSMISSIONS_PER_PHASE:
            test.phase = _Phase(test.phase + 1) if test.binding else _Phase.DONE
            test.transmissions = 0
        if test is None or test.phase is _Phase.DONE:
            self._finish(test.classify() if test is not None else NatKind.UNCLASSIFIED, now)
            return
        self._ports.lease(now, test.port)
        self._transmit(test, now)
        test.transmissions += 1
        self.deadline = now + max(MIN_RETRANSMIT_S, test.observers[0][0].rtt_s)

    def _create_test(self, now: float) -> _Test | None:
        observers = self._observations.select_observers()
        if not observers or not (port := self._ports.lease(now)):
            return None
        transactions = [self._transport.create_transaction() for _ in range(_Phase.DONE)]
        return _Test(port, observers, transactions)

    def _transmit(self, test: _Test, now: float) -> None:
        transport, transaction = self._transport, test.transactions[test.phase]
        (first, address), *others = test.observers
        if test.binding is None:
            request = Request(transaction, wants_other_port=True)
            transport.send_check(first, request, bind_endpoint(address, test.port), now)
        elif test.phase is _Phase.FILTERING:
            third_parties = self._select_third_parties(test)
            test.has_third_party |= bool(third_parties)
            for session in (first, *third_parties):
                transport.send(session, Reflect(transaction, test.binding.observed), now)
        else:
            if test.binding.other_port:
                others.append((first, Endpoint(address.host, test.binding.other_port)))
            for session, to in others:
                transport.send_check(
                    session, Request(transaction), bind_endpoint(to, test.port), now
                )

    def _select_third_parties(self, test: _Test) -> list[Session]:
        """Return peers other than the first observer that are probably outside this NAT."""
        (_, first), *others = test.observers
        outside = [session for session, address in others if address.host != first.host]
        sessions = self._observations.list_sessions()
        relayed = [each for each in sessions if not isinstance(each.remote, Endpoint)]
        return [*outside, *relayed][:MAX_REFLECTORS]

    def receive(self, response: Response, source: Endpoint, now: float) -> None:
        """Apply a response to the test in progress, if it belongs to that test."""
        test = self._test
        if test is None or get_local_port(source) != test.port:
            return
        binding, filtering, mapping = test.transactions
        if test.binding is None:
            if response.transaction == binding:
                test.binding, test.transmissions = response, TRANSMISSIONS_PER_PHASE
                self.deadline = now
        elif response.transaction == filtering and test.phase is _Phase.FILTERING:
            if source.host not in self._public_hosts and len(test.admitted_hosts) <= MAX_REFLECTORS:
                test.admitted_hosts.add(source.host)
        elif (
            response.transaction == mapping and response.observed.host == test.binding.observed.host
        ):
            # The hosts differ if the observer is in another address realm, and sees another NAT.
            is_same = response.observed == test.binding.observed
            test.is_mapping_stable = is_same and test.is_mapping_stable is not False

    def _finish(self, kind: NatKind, now: float) -> None:
        is_outdated = self._test is not None and self._test.is_outdated
        wait_s = REMAPPED_RETEST_S if is_outdated else MAX_RETEST_S
        self._test, self._finished_at, former = None, now, self._observations.our_kind
        if kind in _INCONCLUSIVE:
            wait_s = compute_backoff_s(self._retests, min_s=MIN_RETEST_S, max_s=wait_s)
            self._retests += 1
        is_contradicted = kind is NatKind.CONE and former in _CONTRADICTED_BY_CONE
        if kind not in _INCONCLUSIVE or former in _INCONCLUSIVE or is_contradicted:
            self._observations.set_our_kind(kind, now)
        self.deadline = now + wait_s


class NatTraversal:
    """Dispatches traversal messages, session changes and timers."""

    def __init__(
        self,
        records: Mapping[PeerName, PeerRecord],
        sessions: SessionManager,
        data_path: DataPath,
        rng: Rng,
        *,
        is_local_host: Callable[[str], bool],
        ping_link: Callable[[PeerName, float], None],
    ) -> None:
        self._sessions = sessions
        self._receiver = data_path.receiver
        self._drops = data_path.counters.drops
        self._transport = transport = TraversalTransport(data_path)
        self.ports = ports = SparePorts(rng)
        self.observations = observations = Observations(
            records, sessions, transport, rng, is_local_host=is_local_host, ping_link=ping_link
        )
        self._classifier = NatClassifier(observations, transport, ports)
        self.puncher = HolePuncher(
            data_path.our_name, records, sessions, observations, transport, ports
        )
        # The spare ports for other peers' tests. They differ, because an unsolicited packet from
        # one would make Linux's masquerade look symmetric to that port.
        self._mapping_port = self._filtering_port = 0

    def process_signals(self, now: float) -> None:
        """Apply the session changes and the TRAVERSAL parts since the last call."""
        signals, receiver = self._sessions.signals, self._receiver
        if not (signals.forgotten or signals.path_changed or receiver.traversal):
            return
        for peer in signals.forgotten:
            self.puncher.forget(peer)
            if self.observations.forget(peer):
                self._classifier.update(now)
        for peer in signals.path_changed:
            self.observations.path_changed(peer, now)
            self.puncher.restart(peer, now)
        for session, body in receiver.traversal:
            state = self._sessions.get_state(session.peer)
            if state is not None and session in state.sessions:
                self._receive_part(session, body, now)
        for drained in (signals.forgotten, signals.path_changed, receiver.traversal):
            drained.clear()

    def _receive_part(self, session: Session, body: bytes, now: float) -> None:
        match self._parse(session, body):
            case Status() as status:
                self._receive_status(session.peer, status, now)
            case Offer() as offer:
                self.puncher.receive_offer(session, offer, now)
            case Reflect(transaction, target):
                self._filtering_port = self.ports.lease(now, self._filtering_port)
                if self._filtering_port:
                    to = bind_endpoint(target, self._filtering_port)
                    self._transport.send_limited_check(session, Response(transaction, to), to, now)

    def _receive_status(self, peer: PeerName, status: Status, now: float) -> None:
        observations, former_kind = self.observations, self.observations.our_kind
        if not observations.receive(peer, status, now):
            return
        self._classifier.update(now)
        self.puncher.nat_detected(peer, now)
        if observations.our_kind is not former_kind:
            for session in observations.list_sessions():
                self.puncher.nat_detected(session.peer, now)

    def receive_check(self, datagram: bytes, source: Endpoint, now: float) -> None:
        """Process a CHECK datagram, which neither moves its session nor proves that path alive."""
        if (opened := self._transport.open_check(datagram, now)) is None:
            return
        session, plaintext = opened
        match self._parse(session, plaintext):
            case Request(transaction, wants_other_port):
                other_port = 0
                if wants_other_port:
                    other_port = self._mapping_port = self.ports.lease(now, self._mapping_port)
                self._transport.send_response(
                    session, Response(transaction, source, other_port), now
                )
                self.puncher.receive_request(session.peer, source, now)
            case Response() as response:
                self._classifier.receive(response, source, now)
                self.puncher.receive_response(session.peer, response, source, now)

    def _parse(self, session: Session, data: bytes) -> Message | None:
        try:
            return parse_message(data) if session.accepts_checks else None
        except MalformedError:
            self._drops[DropReason.MALFORMED_PART] += 1
            return None

    def next_deadline(self) -> float | None:
        return earliest(
            self.observations.next_deadline(),
            self._classifier.deadline,
            self.puncher.next_deadline(),
            self.ports.sweep_at,
        )

    def handle_timer(self, now: float) -> None:
        self._classifier.handle_timer(now)
        self.observations.handle_timer(now)
        self.puncher.handle_timer(now)
        if self.ports.sweep_at is not None and now >= self.ports.sweep_at:
            remotes = (each.remote for state in self._sessions for each in state.sessions)
            self.ports.sweep(remotes, now)
