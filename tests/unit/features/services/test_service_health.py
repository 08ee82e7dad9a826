"""The report section, the metrics and the troubles of services."""

import asyncio
from ipaddress import ip_address
from types import SimpleNamespace

from meshnet.features.endpoints import Entry, Membership, Slot
from meshnet.features.services import FEATURE, health, syntax
from meshnet.features.services.directory import Directory
from meshnet.features.services.model import Service, ServiceId
from meshnet.ids import PeerName
from meshnet.troubles import MAX_OF_SOURCE, Trouble

HOST = PeerName.parse("1" * 32)


class FakeServices:
    """The part of `Services` that `health` reads, on a host without neighbours."""

    def __init__(self):
        self.directory, self.loaded = Directory(), asyncio.Event()
        self.backends = SimpleNamespace(report=dict, troubles=lambda: [Trouble("local", "")])
        self.mesh = SimpleNamespace(get_capabilities=dict, connected_peers=list)
        self.endpoints = SimpleNamespace(table=None)
        self.directory.set_reachability([HOST], [])
        self.loaded.set()

    def troubles(self):
        return [Trouble("definitions", "")]

    def put(self, name, *states, is_declared=False):
        id_, definition = ServiceId(name), syntax.build_definition("80", is_declared=is_declared)
        self.directory.put_service(id_, Service(id_, definition, (ip_address("10.0.0.1"),)))
        for number, state in enumerate(states):
            entry = Entry(f"{name}{number}", memberships=(Membership(id_.key, state),))
            self.directory.put_endpoint(Slot(HOST, entry.id.encode()), entry)

    def list_unavailable(self):
        return [
            each for each in health.iter_troubles(self, None) if each.id == "service-no-backend"
        ]


def count_states(services):
    return {k: n for k, n in health.build_report(services, None)["backends"].items() if n}


def test_the_counts_follow_states_and_reachability():
    services = FakeServices()
    services.put("web", "ready", "ready", 'a state"of a later release')
    assert count_states(services) == {"ready": 2, "other": 1}
    services.put("web", "draining")
    assert count_states(services) == {"ready": 1, "draining": 1, "other": 1}
    services.directory.set_reachability([], [])
    assert count_states(services) == {"unreachable": 3}
    assert health.build_report(services, None)["unavailable"] == 1


def test_a_service_without_a_ready_backend_is_a_trouble_after_a_grace_period():
    services = FakeServices()
    services.put("fine", "ready", "unhealthy")
    services.put("empty")
    services.put("failing", "unhealthy", is_declared=True)
    services.put("taken-down", is_declared=True)
    troubles = services.list_unavailable()
    assert {each.about for each in troubles} == {"//empty", "//failing"}
    assert all(each.lasts_s > 0 for each in troubles)
    services.loaded.clear()
    assert services.list_unavailable() == []


def test_the_troubles_of_all_components_are_included():
    balancer = SimpleNamespace(troubles=lambda: [Trouble("balancer", "")])
    ids = [each.id for each in health.iter_troubles(FakeServices(), balancer)]
    assert sorted(ids) == ["balancer", "definitions", "local"]


def test_many_services_give_bounded_metrics_and_troubles():
    services = FakeServices()
    for number in range(1000):
        services.put(f"s{number:04}", "ready" if number % 2 else "starting")
    report = health.build_report(services, None)
    read = {metric.name: metric.read(report) for metric in FEATURE.metrics}
    assert (read["meshnet_services"], read["meshnet_services_unavailable"]) == (1000, 500)
    assert (("ready",), 500) in read["meshnet_service_backends"]
    assert len(read["meshnet_service_ready_backends"]) == health.MAX_REPORTED_SERVICES
    assert read["meshnet_service_ready_backends"][1] == (("", "", "s0001"), 1)
    assert len(services.list_unavailable()) < MAX_OF_SOURCE


def test_a_repeated_report_does_not_visit_the_backends(monkeypatch):
    services = FakeServices()
    services.put("web", "ready")
    first = health.build_report(services, None)
    monkeypatch.delattr(Directory, "list_backends")
    assert health.build_report(services, None) == first
    assert services.list_unavailable() == []
