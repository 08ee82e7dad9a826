"""The balancer's incremental compilation equals a fresh one, and every drawn slot exists."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.features.services.balancer import rules
from meshnet.features.services.balancer.compiler import RETIRED_S
from meshnet.features.services.model import PublishedPort
from support.balancing import PORTS, Bench

NUMBERS = st.integers(0, 2)
STATES = st.sampled_from([None, "ready", "ready", "draining"])
STEPS = st.one_of(
    st.tuples(st.just("service"), NUMBERS, NUMBERS, st.tuples(*[st.booleans()] * 4)),
    st.tuples(st.just("remove"), NUMBERS),
    st.tuples(st.just("backend"), st.integers(1, 6), STATES, NUMBERS),
    st.tuples(st.just("hosts"), st.sets(st.integers(1, 2)), st.sets(st.integers(1, 2))),
)


def describe(compiler):
    compiler.expire(RETIRED_S)
    elements = {name: compiler.table.list_elements(name) for name in rules.SETS}
    indexes = compiler.publications, compiler.local_backends, compiler.unreachable_hosts
    return elements, compiler.frontends, *indexes


@pytest.mark.slow
@given(st.lists(STEPS, max_size=25))
def test_incremental_compilation_equals_a_fresh_one(steps):
    bench = Bench()
    for step in steps:
        match step:
            case "service", number, vip, (affinity, local, is_published, has_udp):
                published = (PublishedPort("tcp", 8000 + number, 80),) * is_published
                options = {"has_affinity": affinity, "prefers_local": local, "published": published}
                bench.put_service(number, PORTS[: 1 + has_udp], vip, **options)
            case "remove", number:
                bench.remove_service(number)
            case "backend", number, state, service:
                bench.put_backend(number, state, service=service, host=number % 3)
            case "hosts", reachable, restarting:
                bench.set_reachability({0, *reachable}, restarting - reachable)
    elements, *_ = described = describe(bench.compiler)
    assert described == describe(bench.compile_from_scratch())
    for suffix in ("4", "6", "_any"):
        assert elements[f"backends{suffix}"].keys() == {
            key + rules.SLOT.pack(slot)
            for key, chain in elements[f"frontends{suffix}"].items()
            for slot in range(int(chain.rpartition("_")[2]))
        }
