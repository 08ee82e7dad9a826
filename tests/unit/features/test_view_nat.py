"""The live view's polling of conntrack and of the balancer's counters."""

import asyncio
import contextlib
import errno
from ipaddress import ip_address, ip_network
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from meshnet.aio import clock
from meshnet.features.kubernetes import NODE_NAME
from meshnet.features.services.balancer import rules
from meshnet.features.services.balancer.balancer import Rejection, RejectionReader
from meshnet.features.view import vips
from meshnet.features.view.facts import TranslationFact
from meshnet.features.view.failure_log import Failure
from meshnet.features.view.record import Record
from meshnet.features.view.series import STEP_S
from meshnet.linux.firewall import conntrack, nftables
from meshnet.settings.setting import Settings

CLIENT, BACKEND, HOST = (ip_address(f"10.32.0.{n}").packed for n in (7, 8, 1))
FLOW = "tcp 10.32.0.7 10.32.0.8 8080"


def translate(vip, client=CLIENT, masquerade=CLIENT):
    return conntrack.Translation(6, client, ip_address(vip).packed, 80, BACKEND, masquerade, 8080)


class FakeMesh:
    """Records the ids of the troubles at each report."""

    def __init__(self):
        self.troubles, self.reports = self, []

    def tell(self, _source, troubles):
        self.reports.append([each.id for each in troubles])


def run_steps(monkeypatch, steps, *, is_watched, node_name="n1", cost_s=0.0, mesh=None):
    """Run a step per (flows, conntrack table); return each step's VIP, and the dumps' steps."""
    record, seen, dumps = Record(), [], []
    state = SimpleNamespace(step=-1, cpu_s=0.0)

    async def start_next_step(_delay_s):
        seen.append(getattr(record.facts.get(f"translation/{FLOW}"), "vip", None))
        state.step += 1
        if state.step == len(steps):
            raise EOFError
        record.flows = dict.fromkeys(steps[state.step][0])

    def dump(_limit):
        dumps.append(state.step)
        state.cpu_s += cost_s
        if isinstance(table := steps[state.step][1], OSError):
            raise table
        return table

    monkeypatch.setattr(clock, "now", lambda: state.step * STEP_S)
    monkeypatch.setattr(vips.time, "thread_time", lambda: state.cpu_s)
    monkeypatch.setattr(asyncio, "sleep", start_next_step)
    monkeypatch.setattr(vips, "list_translations", dump)
    monkeypatch.setattr(vips, "RefusalMonitor", Mock(side_effect=OSError))
    node = SimpleNamespace(settings=Settings({NODE_NAME.name: node_name}), mesh=mesh or FakeMesh())
    with contextlib.suppress(EOFError):
        asyncio.run(vips.TranslationTracker(node, record, lambda: is_watched).run())
    return seen[1:], dumps


def test_a_fact_outlasts_its_conntrack_entries_but_not_its_flow(monkeypatch):
    first, second = translate("10.96.0.9"), translate("10.96.0.2")
    steps = [({FLOW}, [first])] + [({FLOW}, [first, second])] * 5 + [({FLOW}, [])] * 5
    steps += [({FLOW}, [second])] * 5 + [((), [second])]
    vips, dumps = run_steps(monkeypatch, steps, is_watched=True)
    assert vips == ["10.96.0.9"] * 15 + ["10.96.0.2", None]
    assert dumps == [0, 5, 10, 15]


def test_only_new_flows_cause_a_dump_while_unwatched(monkeypatch):
    steps = [({FLOW}, [])] * 10 + [({FLOW, "other"}, [])] * 10
    assert run_steps(monkeypatch, steps, is_watched=False)[1] == [0, 10]
    assert run_steps(monkeypatch, steps, is_watched=True, node_name="")[1] == []


def test_expensive_dumps_are_spaced_out(monkeypatch):
    steps = [({f"flow {number}"}, []) for number in range(20)]
    assert run_steps(monkeypatch, steps, is_watched=True, cost_s=0.24)[1] == [0, 10]


def test_missing_ctnetlink_is_a_trouble_until_a_dump_succeeds(monkeypatch):
    mesh, error = FakeMesh(), OSError(errno.EINVAL, "Invalid argument")
    steps = [({FLOW}, error)] + [({FLOW}, [translate("10.96.0.9")])] * 6
    vips, dumps = run_steps(monkeypatch, steps, is_watched=False, mesh=mesh)
    assert (vips[-1], dumps) == ("10.96.0.9", [0, 6])
    assert mesh.reports == [["conntrack-unread"], []]


@pytest.mark.parametrize(("failure_at", "is_published"), [(0, True), (6, True), (20, False)])
def test_a_refusal_is_published_only_once_it_is_a_failure(monkeypatch, failure_at, is_published):
    """Healthy clients are refused too, such as over IPv6 before they fall back to IPv4."""
    record, state = Record(), SimpleNamespace(now=0.0)
    monitor = Mock(read=lambda _limit: [translate("10.96.0.9")] if not state.now else [])

    async def sleep(delay_s):
        state.now += delay_s
        if state.now > failure_at:
            record.failures.add(
                Failure("refused", "tcp", "10.32.0.7", "10.32.0.8", 8080), 1, state.now
            )

    async def wait_readable(_descriptors):
        if state.now:
            raise EOFError

    monkeypatch.setattr(clock, "now", lambda: state.now)
    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(vips, "wait_readable", wait_readable)
    monkeypatch.setattr(vips, "RefusalMonitor", lambda: monitor)
    node = SimpleNamespace(settings=Settings({NODE_NAME.name: "n1"}), mesh=FakeMesh())
    with pytest.raises(EOFError):
        asyncio.run(vips.TranslationTracker(node, record, bool)._follow_refusals())
    assert record.facts.change_log.count == is_published
    assert (record.facts.get(f"translation/{FLOW}") is not None) == is_published


def test_a_masqueraded_client_matches_by_its_translated_address():
    flow = "tcp 10.32.0.1 10.32.0.8 8080"
    masqueraded = translate("10.96.0.9", ip_address("192.0.2.1").packed, HOST)
    found = vips.match_flows([masqueraded], {flow, FLOW})
    assert found == {flow: [TranslationFact(flow, "10.96.0.9", 80)]}


def test_rejections_are_counted_once_even_if_their_element_was_recreated(monkeypatch):
    key, counters = CLIENT + BACKEND + rules.PORT.pack(17, 53), {}
    monkeypatch.setattr(nftables, "read_element_counters", lambda *_: counters)
    reader, overlay = RejectionReader(rules.get_table_id("br")), [ip_network("10.32.0.0/12")]
    rejection = Rejection("10.32.0.7", "10.32.0.8", "udp", 53)
    for counter, new in (((3, 14), 3), ((5, 14), 2), ((5, 2), 0), ((5, 14), 5), ((1, 13), 1)):
        counters[key] = counter
        assert reader.collect(overlay) == ({rejection: new} if new else {})
    counters[key] = 2, 15
    assert reader.collect([]) == {rejection._replace(client=""): 1}
