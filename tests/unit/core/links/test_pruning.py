"""Link pruning and eviction, tested with scripted peers."""

from meshnet.core.links.pruning import MIN_UNWANTED_S, REQUEST_INTERVAL_S, ROUND_S
from meshnet.errors import CloseCode
from meshnet.events import LinkLost
from meshnet.wire.identity import Identity
from meshnet.wire.messages import MessageType
from support.samples import CAROL
from support.scripted_peer import NOW, ScriptedPeer, create_engine

DEGREE, RING_LINKS = 4, 4
REQUESTED_BY_S = 1.0 + MIN_UNWANTED_S + 2 * ROUND_S


def link_guests(count: int, *, degree: int = DEGREE) -> list[ScriptedPeer]:
    """Return ``count`` guests that are all linked to one engine."""
    first = ScriptedPeer(create_engine(degree=degree)).dial()
    names = (Identity.of_seed(bytes((number,)) * 32) for number in range(1, count))
    guests = [first, *(first.add_peer(who).dial() for who in names)]
    wait(guests, 0.1)
    return guests


def wait(guests: list[ScriptedPeer], duration_s: float) -> None:
    """Advance time while the guests send keepalives, so that no link times out."""
    step = 5.0
    while duration_s > 0:
        guests[0].wait(min(step, duration_s))
        for guest in guests:
            guest.now = guests[0].now
            if not guest.closed():
                guest.send_message(MessageType.PONG, bytes(8))
        duration_s -= step


def requested(guests: list[ScriptedPeer]) -> list[ScriptedPeer]:
    return [guest for guest in guests if guest.messages(MessageType.UNNEEDED)]


def wanted(guests: list[ScriptedPeer]) -> list[ScriptedPeer]:
    wants = guests[0].engine.parts.neighbours.wants
    return [guest for guest in guests if wants(guest.who.name)]


def test_unneeded_is_sent_only_on_surplus_unwanted_links() -> None:
    guests = link_guests(DEGREE + 2)
    wait(guests, MIN_UNWANTED_S)
    assert requested(guests) == []
    while not requested(guests):
        wait(guests, 1.0)
        assert guests[0].now < NOW + REQUESTED_BY_S
    assert len(requested(guests)) == 2
    assert not set(requested(guests)) & set(wanted(guests))
    assert all(guest.established() for guest in guests), "only the receiver closes a link"


def test_no_unneeded_is_sent_within_the_degree() -> None:
    guests = link_guests(DEGREE)
    wait(guests, 2 * REQUESTED_BY_S)
    assert requested(guests) == []


def test_unneeded_is_repeated_after_an_interval() -> None:
    guests = link_guests(DEGREE + 2)
    wait(guests, REQUESTED_BY_S)
    first = requested(guests)
    wait(guests, REQUEST_INTERVAL_S)
    for guest in guests:
        guest.end.records.clear()
    wait(guests, REQUEST_INTERVAL_S + ROUND_S)
    assert first
    assert requested(guests)


def test_wanted_link_is_not_closed_on_request() -> None:
    guests = link_guests(2 * DEGREE)
    for guest in wanted(guests):
        guest.send_message(MessageType.UNNEEDED, b"")
    assert wanted(guests)
    assert all(guest.established() for guest in guests)


def test_links_are_not_closed_on_request_below_the_ring_link_count() -> None:
    guests = link_guests(2 * DEGREE)
    for guest in guests:
        guest.send_message(MessageType.UNNEEDED, b"future extension")
    assert sum(guest.established() for guest in guests) == max(RING_LINKS, len(wanted(guests)))


def test_small_mesh_closes_no_links_on_request() -> None:
    guests = link_guests(DEGREE)
    for guest in guests:
        guest.send_message(MessageType.UNNEEDED, b"")
    assert all(guest.established() for guest in guests)


def test_pruned_link_is_reported_with_its_reason() -> None:
    guests = link_guests(2 * DEGREE)
    for guest in guests:
        guest.send_message(MessageType.UNNEEDED, b"")
    events = [event for guest in guests for event in guest.events]
    lost = [event for event in events if isinstance(event, LinkLost)]
    assert {event.reason for event in lost} == {CloseCode.UNNEEDED_LINK.text}
    assert len(lost) == sum(guest.closed() for guest in guests)


def test_inbound_link_from_a_configured_peer_evicts_another() -> None:
    configured = ScriptedPeer(create_engine(conn_limit=1))
    configured.engine.connect(str(configured.at.host), configured.at.port, NOW)
    configured.drain()
    configured.accept(configured.dials[0])
    configured.engine.link_ended(configured.link, "lost", NOW)
    other = configured.add_peer(CAROL).dial()
    assert other.established()
    back = configured.add_peer(configured.who).dial()
    assert back.established()
    assert [event.code for event in other.end.closed] == [CloseCode.TOO_MANY_LINKS]


def test_mesh_that_outgrows_the_degree_prunes_down_to_its_ring_links() -> None:
    degree, ring_links = 16, 8
    guests = link_guests(degree, degree=degree)
    wait(guests, REQUESTED_BY_S)
    assert requested(guests) == []
    newcomer = guests[0].add_peer(Identity.of_seed(b"\xff" * 32))
    newcomer.now = guests[0].now
    guests.append(newcomer.dial())
    wait(guests, REQUESTED_BY_S)
    assert len(requested(guests)) >= len(guests) - ring_links
    assert not set(requested(guests)) & set(wanted(guests))
