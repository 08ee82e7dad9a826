"""Which backends the balancer's compiler selects, and which conntrack entries it invalidates."""

from collections import Counter
from ipaddress import ip_address

import pytest

from meshnet.features.services.balancer import rules
from meshnet.features.services.balancer.compiler import RETIRED_S
from meshnet.features.services.balancer.flows import FlowJudge, Invalidation, Verdict
from meshnet.features.services.model import PublishedPort
from meshnet.linux.firewall.conntrack import Direction, Flow
from support.balancing import HOSTS, Bench, get_address, get_vip

KEEP, DELETE, DELETE_IF_GONE = Verdict
CLIENT, LOCAL, REMOTE = (ip_address(each) for each in ("10.32.0.9", "192.0.2.1", "192.0.2.2"))
FRONTEND = get_vip(0), 80


def create_bench(backends=2, host=HOSTS[0], **options):
    bench = Bench(host)
    for number in range(1, backends + 1):
        bench.put_backend(number)
    bench.put_service(0, **options)
    bench.compiler.invalidation = Invalidation()
    return bench


def list_backends(bench, **frontend):
    return [int(address) - int(get_address(0)) for address, _ in bench.list_slots(**frontend)]


def judge(bench, protocol, server, *, to=FRONTEND, has_reply=True, **state):
    """Judge a flow from `CLIENT` that conntrack translates to the address ``server``."""
    port = to[1] if server == to[0] else 8080
    original = Direction(CLIENT.packed, 999, to[0].packed, to[1])
    reply = Direction(server.packed, port, CLIENT.packed, 999)
    removed = bench.compiler.invalidation.removed
    state = dict.fromkeys(("hosts", "taken", "taken_at", "lost"), ()) | state
    desired = FlowJudge(bench.compiler.frontends, removed, {LOCAL.packed}, **state)
    return desired.judge(Flow(rules.PROTOCOLS[protocol], original, reply, has_reply))


def test_restarting_backends_get_connections_only_while_none_is_ready():
    bench = create_bench(1)
    bench.put_backend(2, host=2)
    bench.set_reachability([0, 2], restarting=[1])
    assert list_backends(bench) == [2]
    bench.put_backend(2, "draining", host=2)
    assert list_backends(bench) == [1]
    bench.set_reachability([0, 2])
    assert list_backends(bench) == []


def test_prefer_local_falls_back_to_other_hosts():
    bench = create_bench(prefers_local=True)
    bench.put_backend(3, host=0)
    assert list_backends(bench) == [3]
    bench.put_backend(3, "unhealthy", host=0)
    assert list_backends(bench) == [1, 2]


def test_hosts_take_different_subsets_of_many_backends():
    subsets = [set(list_backends(create_bench(80, host))) for host in HOSTS]
    assert [len(each) for each in subsets] == [rules.MAX_SLOTS] * len(HOSTS)
    assert len(set.union(*subsets)) >= 78


def test_affinity_agrees_between_hosts_and_moves_only_the_clients_of_a_departed_backend():
    bench, other = (create_bench(5, host, has_affinity=True) for host in HOSTS[:2])
    before = list_backends(bench)
    assert before == list_backends(other) == list_backends(bench, protocol="udp")
    assert min(Counter(before)[number] for number in range(1, 6)) > 30
    bench.put_backend(3, "draining")
    moved = {old for old, new in zip(before, list_backends(bench), strict=True) if old != new}
    assert moved == {3}


def test_a_backend_serves_only_the_ports_that_it_declares():
    bench = create_bench(1)
    bench.put_backend(2, ports=((False, 80, 9090),))
    assert bench.list_slots() == [(get_address(1), 8080), (get_address(2), 9090)]
    assert list_backends(bench, protocol="udp") == [1]


def test_a_backend_is_reached_in_the_subnet_of_the_vip_and_never_outside_the_overlay():
    bench, near = create_bench(0), ip_address("10.40.0.77")
    bench.put_backend(1, addresses=(ip_address("10.33.0.1"), near))
    bench.put_backend(2, addresses=(ip_address("127.0.0.1"), LOCAL))
    assert bench.list_slots() == [(near, 8080)]


def test_a_removed_vip_is_retired_and_outside_clients_stay_marked_for_a_limited_time():
    bench = create_bench(published=(PublishedPort("udp", 8000, 80),))
    bench.remove_service(0)
    bench.compiler.expire(RETIRED_S - 1)
    assert bench.compiler.table.has_element("remote_published", get_address(1).packed)
    assert bench.compiler.table.has_element("retired4", get_vip(0).packed)
    bench.compiler.expire(RETIRED_S)
    assert not any(map(bench.compiler.table.list_elements, rules.SETS))


@pytest.mark.parametrize("state", ["draining", "unhealthy", "stopping"])
def test_only_accepted_tcp_connections_stay_with_a_backend_that_is_not_ready(state):
    bench, server = create_bench(), get_address(1)
    bench.put_backend(1, state)
    assert bench.compiler.invalidation.hints >= {server.packed}
    assert judge(bench, "tcp", server) is KEEP
    assert judge(bench, "tcp", server, has_reply=False) is DELETE
    assert judge(bench, "udp", server) is DELETE
    assert judge(bench, "udp", get_address(2)) is KEEP


def test_connections_outlast_a_restart_and_a_short_outage_of_their_host():
    bench, server = create_bench(), get_address(1)
    bench.put_backend(3, host=2)
    bench.set_reachability([0, 2], restarting=[1])
    assert [judge(bench, each, server) for each in ("tcp", "udp")] == [KEEP, KEEP]
    bench.set_reachability([0, 2])
    assert list(bench.compiler.unreachable_hosts) == [HOSTS[1]]
    assert [judge(bench, each, server) for each in ("tcp", "udp")] == [KEEP, DELETE]
    assert judge(bench, "tcp", server, lost={HOSTS[1]}) is DELETE


def test_connections_end_with_their_container_or_their_service():
    bench = create_bench()
    bench.put_backend(1, None)
    assert judge(bench, "tcp", get_address(1)) is DELETE_IF_GONE
    bench.remove_service(0)
    assert judge(bench, "tcp", get_address(2)) is DELETE


def test_a_flow_that_predates_the_first_backend_moves_only_on_a_host_that_publishes_the_port():
    ports = PublishedPort("udp", 8000, 80), PublishedPort("udp", 9000, 80, REMOTE)
    bench = create_bench(0, published=ports)
    assert judge(bench, "udp", LOCAL, to=(LOCAL, 8000)) is KEEP
    bench.put_backend(1)
    assert judge(bench, "udp", LOCAL, to=(LOCAL, 8000)) is DELETE
    assert [judge(bench, "udp", REMOTE, to=(REMOTE, port)) for port in (8000, 9000)] == [KEEP] * 2


def test_the_flows_of_a_taken_port_are_left_to_its_user():
    bench = create_bench(published=(PublishedPort("udp", 8000, 80),))
    options = {"to": (LOCAL, 8000), "taken": {rules.PORT.pack(17, 8000)}}
    assert judge(bench, "udp", get_address(9), **options) is KEEP
    assert judge(bench, "udp", get_address(1), **options) is DELETE


def test_the_flows_to_another_host_depend_only_on_the_ports_that_are_taken_there():
    bench, port = (
        create_bench(published=(PublishedPort("udp", 8000, 80),)),
        rules.PORT.pack(17, 8000),
    )
    options = {"to": (REMOTE, 8000), "hosts": {REMOTE.packed}}
    for state, verdicts in (
        ({"taken": {port}}, [DELETE, KEEP]),
        ({"taken_at": {REMOTE.packed + port}}, [KEEP, DELETE]),
    ):
        servers = REMOTE, get_address(1)
        assert [judge(bench, "udp", each, **options, **state) for each in servers] == verdicts
