"""Short-lived processes and sockets do not change a container's fact."""

from collections import Counter

from meshnet.features.view import Listener
from meshnet.features.view.facts import Process
from meshnet.features.view.usage.damping import MAX_PROCESS_NAMES, OTHER_PROCESSES, ContentsDamper

WEB = Listener("tcp", "0.0.0.0", 50051)


def test_a_process_counts_once_it_has_been_seen_twice():
    damper, published = ContentsDamper(0), []
    for now, names in enumerate(["a", "ab", "a", "aac", "aad", "e", "e"]):
        damper.add_processes(Counter(names), 1, now)
        published.append("".join(each.name * each.count for each in damper.processes))
    assert published == ["a", "a", "a", "a", "aa", "aa", "e"]


def test_process_names_are_bounded_and_their_total_is_kept():
    damper = ContentsDamper(0)
    damper.add_processes(Counter(map(str, range(100))) + Counter(worker=8), 1, 0)
    first, *_, last = damper.processes
    assert (first, last) == (
        Process("worker", 8),
        Process(OTHER_PROCESSES, 101 - MAX_PROCESS_NAMES),
    )
    assert len(damper.processes) == MAX_PROCESS_NAMES + 1


def test_an_ephemeral_udp_port_is_a_listener_only_if_it_lasts():
    damper = ContentsDamper(0)
    for now, port in enumerate((40001, 40002, 40003)):
        damper.add_listeners((WEB, udp := Listener("udp", "0.0.0.0", port)), 1, now)
        assert damper.listeners == (WEB,)
    damper.add_listeners((WEB, udp), 1, 3)
    assert damper.listeners == (WEB, udp)


def test_changes_are_rate_limited_and_the_last_one_is_published():
    damper, facts = ContentsDamper(0), set()
    for now in range(1, 1200):
        number = min(now // 2, 450)
        damper.add_processes(Counter(worker=number + 1), 0.01, now)
        damper.add_listeners((WEB.replaced(port=number),), 0.01, now)
        facts.add((damper.processes, damper.listeners))
    assert len(facts) < 35
    assert (damper.processes, damper.listeners[0].port) == ((Process("worker", 451),), 450)
