"""The decisions of a backend's own node: labels, readiness, routes for checks, and run states."""

import asyncio
from ipaddress import ip_address, ip_interface

import pytest

from meshnet.containers import run_states
from meshnet.containers.labels import select_labels
from meshnet.containers.run_states import RunStates, parse_signal
from meshnet.features.attach import AttachHooks
from meshnet.features.endpoints import ContainerStatus, Entry
from meshnet.features.services.backends.labels import parse_declaration
from meshnet.features.services.backends.matcher import collect_facts
from meshnet.features.services.backends.readiness import (
    CHECK_INTERVAL_S,
    Check,
    CheckTracker,
    Route,
    Verdict,
    build_check,
    judge_container,
    list_routes,
)
from meshnet.features.services.definitions.records import Record, pack_record, parse_record
from meshnet.features.services.model import READY, STARTING, STOPPING, UNHEALTHY, ServiceId
from meshnet.features.services.syntax import build_definition

FILLER = {f"k{n}": "v" for n in range(300)}


def declare(other=FILLER, **options):
    labels = {f"meshnet.service.{key.replace('_', '-')}": text for key, text in options.items()}
    selected = select_labels(other | labels)
    return parse_declaration(
        Entry("c", names=("Web-1",), labels=selected, network="Mesh", project="shop")
    )


def test_labels_declare_a_service_in_the_containers_scope_despite_many_other_labels():
    found = declare(ports="80:8080,\n 53/udp\n", check="http:/up", prefer_local="True")
    assert found.id == ServiceId("web-1", "shop", "mesh")
    assert found.definition == build_definition(
        "80:8080, 53/udp", check="http:/up", prefer_local=True, is_declared=True
    )


def test_name_label_precedes_the_compose_service():
    compose = FILLER | {"com.docker.compose.service": "web"}
    assert declare(compose, ports="80").id.name == "web"
    assert declare(compose, ports="80", name="front").id.name == "front"


@pytest.mark.parametrize(
    ("one_off", "aliases", "is_backend"),
    [("True", (), False), ("True", ("web",), True), ("False", (), True)],
)
def test_one_off_container_is_a_backend_only_with_its_services_alias(one_off, aliases, is_backend):
    labels = {"com.docker.compose.service": "web", "com.docker.compose.oneoff": one_off}
    selected = select_labels(FILLER | labels | {"meshnet.service.ports": "80"})
    entry = Entry("c", "container", names=("job", *aliases), labels=selected, project="shop")
    facts = collect_facts(entry, "host-1")
    assert bool(parse_declaration(entry)) == (("service", "web") in facts) == is_backend
    assert ("name", "job") in facts


def test_empty_ports_label_cancels_a_declaration_of_the_image():
    assert declare() is None
    assert declare(ports="", check="tcp") is None


@pytest.mark.parametrize(
    "options",
    [
        {"check": "tcp"},
        {"ports": "eighty"},
        {"ports": "80", "publish": "8000:80"},
        {"ports": "80", "address": "10.32.0.9"},
        {"ports": "80", "affinity": "maybe"},
        {"ports": "80", "name": "a.b"},
        {"ports": "53/udp", "check": "tcp"},
        {"ports": "80", "check": "http:/" + "x" * 300},
        {"ports": "80", "check": "http:/\x1b"},
        {"ports": "80", "name": "\udc80"},
        {"ports": "80", "x" * 300: ""},
        {"ports": "80", **{f"unknown{n}": "x" * 100 for n in range(100)}},
    ],
)
def test_invalid_label_is_never_ignored(options):
    with pytest.raises(ValueError, match=r"\S"):
        declare(**options)


def test_declaring_labels_displace_no_others():
    declaring = {"meshnet.service.ports": "80", "meshnet.service.check": "http:/" + "x" * 200}
    assert dict(select_labels(FILLER | declaring)) == dict(select_labels(FILLER)) | declaring


def test_each_feature_has_its_own_label_keys():
    admission = AttachHooks()
    admission.set_label_keys(["tier"])
    admission.set_label_keys(["app"], "services")
    admission.set_label_keys(["zone"])
    assert admission.label_keys == {"app", "zone"}


def test_tcp_check_uses_all_tcp_targets_and_http_the_first():
    ports = "53/udp, 443:8443, 80:8080, 81:8080"
    assert build_check(build_definition(ports)) is None
    assert build_check(build_definition(ports, check="tcp")) == Check((8443, 8080))
    assert build_check(build_definition(ports, check="http:/a:b")) == Check((8443,), "/a:b")


def follow(previous, results):
    tracker = CheckTracker(previous)
    return [
        (tracker.record("" if each == "+" else each), tracker.verdict.state) for each in results
    ]


def test_backend_leaves_after_two_failures_and_returns_after_one_success():
    states = [state for _, state in follow(None, "aaa+a+ab+")]
    assert states == [*[STARTING] * 3, *[READY] * 4, UNHEALTHY, READY]


def test_ready_backend_survives_one_failure_of_a_new_check():
    assert follow(Verdict(), "aa") == [(False, READY), (True, UNHEALTHY)]


def test_alternating_errors_publish_nothing():
    assert not any(changed for changed, _ in follow(Verdict(UNHEALTHY, "a"), "ababab"))


def test_only_a_starting_container_is_checked_quickly_and_not_for_ever():
    tracker = CheckTracker(None)
    tracker.record("refused")
    assert tracker.interval_s < CHECK_INTERVAL_S / 4
    for _ in range(1000):
        tracker.record("refused")
    assert tracker.interval_s == CheckTracker(Verdict()).interval_s == CHECK_INTERVAL_S


@pytest.mark.parametrize(
    ("status", "health", "previous", "expected"),
    [
        ({}, "healthy", None, None),
        ({}, "starting", None, STARTING),
        ({}, "unhealthy", READY, UNHEALTHY),
        ({"is_described": False}, "", None, STARTING),
        ({"is_up": False}, "", None, STARTING),
        ({"is_up": False}, "", READY, STOPPING),
        ({"stopping": "paused"}, "unhealthy", READY, STOPPING),
        ({"stopping": None, "is_described": False}, "", READY, None),
        ({"stopping": None}, "", STOPPING, STOPPING),
        ({}, "", STOPPING, None),
    ],
)
def test_verdict_on_a_container(status, health, previous, expected):
    verdict = judge_container(ContainerStatus(**status), health, previous and Verdict(previous))
    assert (verdict and verdict.state) == expected


def test_routes_of_a_check():
    own, host, bridged = map(ip_address, ("10.32.5.2", "10.32.0.1", "172.18.0.2"))
    own6, host6 = ip_address("fd00::2"), ip_address("fd00::1")

    def find(interfaces, hosts):
        status = ContainerStatus(tuple(map(ip_interface, interfaces.split())), hosts)
        return list_routes(Entry("c", local_addresses=(bridged,)), status)[0]

    fallback = Route(bridged, is_overlay=False)
    assert find("fd00::2/64 10.32.5.2/12", (host6, host)) == [Route(own, host)]
    assert find("fd00::2/64", (host, host6)) == [Route(own6, host6)]
    assert find("10.32.5.2/24", (host,)) == [Route(own), fallback]
    assert find("10.32.5.2/24", ()) == [fallback]


@pytest.mark.parametrize(
    ("text", "number"), [(3, 3), ("quit", 3), ("SIGQUIT", 3), ("SIGRTMIN+3", 37), (None, None)]
)
def test_signal_names(text, number):
    assert parse_signal(text) == number


def test_container_stops_on_its_own_signal_and_returns_if_it_survives(monkeypatch):
    monkeypatch.setattr(run_states, "_SURVIVAL_MARGIN_S", 0.0)
    inspected = {"Id": "a" * 64, "Config": {"StopSignal": "SIGQUIT", "StopTimeout": 0}}

    async def test():
        changed = asyncio.Event()
        states = RunStates(lambda _: changed.set())
        states.describe("c", inspected)
        for number, is_stopping in (("1", False), ("15", False), ("3", True)):
            states.handle_event("c", "kill", {"signal": number})
            assert bool(states.get("c").stopping) == is_stopping
        states.describe("c", inspected)
        assert states.get("c").stopping
        changed.clear()
        await changed.wait()
        assert not states.get("c").stopping

    asyncio.run(test())


@pytest.mark.parametrize(
    ("ports", "check", "timeout", "expected"),
    [
        ("53/udp", "tcp:8080", "", Check((8080,))),
        ("80,81", "tcp", "500ms", Check((80, 81), timeout_s=0.5)),
        ("80:81", "https", "5", Check((81,), "/", uses_tls=True, timeout_s=5)),
        ("80", "http://:9000/a:b", "1m", Check((9000,), "/a:b", timeout_s=60)),
        ("80", "HTTPS://Shop.Example:8443", "", Check((8443,), "/", "shop.example", True)),
        ("80", "http:////a", "", Check((80,), "//a")),
    ],
)
def test_labels_and_records_keep_every_option_of_a_check(ports, check, timeout, expected):
    declared = declare(ports=ports, check=check, check_timeout=timeout).definition
    assert build_check(declared) == expected
    for definition in (declared, declared._replace(is_declared=False, selector=(("name", "a"),))):
        assert parse_record(pack_record(Record(definition))) == Record(definition)


@pytest.mark.parametrize(("name", "is_backend"), [("shop_web_tmp417", False), ("shop_web_1", True)])
def test_one_off_container_of_podman_compose_is_not_a_backend(name, is_backend):
    labels = select_labels({"com.docker.compose.service": "web", "meshnet.service.ports": "80"})
    entry = Entry("c", "container", names=(name, "web"), labels=labels, project="shop")
    assert bool(parse_declaration(entry)) == is_backend
