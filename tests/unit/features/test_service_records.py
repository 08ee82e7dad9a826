"""A service's record round-trips, and a peer's invalid record is skipped as far as necessary."""

import json
from ipaddress import IPv4Address, ip_address, ip_network

import pytest

from meshnet.crdt.record_map import MAX_NAME_BYTES
from meshnet.features.services.definitions import records
from meshnet.features.services.definitions.records import Record
from meshnet.features.services.model import Definition, PublishedPort, ServiceId, ServicePort

HTTP = ServicePort("tcp", 80, 8080)
PLAIN = Definition((HTTP,))


def parse(**fields: object) -> Record | None:
    return records.parse_record(json.dumps({"ports": [HTTP]} | fields).encode())


def test_every_option_round_trips() -> None:
    published = (PublishedPort("tcp", 8000, 80, IPv4Address("192.0.2.1")),)
    ports, selector = (ServicePort("udp", 53, 53), HTTP), (("label:tier", 'wéb "1"'),)
    definition = Definition(ports, selector, "http:/up?a=b", True, True, published, True)
    record = Record(definition, ip_network("10.32.5.0/24"), ip_address("10.32.5.7"))
    assert records.parse_record(records.pack_record(record)) == record


def test_an_unknown_field_is_skipped_without_a_report() -> None:
    assert parse(weights=[1]) == Record(PLAIN)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *(("ports", [HTTP, each]) for each in (HTTP, ["sctp", 1, 1], ["tcp", 65536, 1], "80")),
        *(("ports", [HTTP, ["tcp", each, 1]]) for each in (0, True, 1.0, "1")),
        *(("check", each) for each in ("grpc", "http:/ HTTP/1.0\r\n", "http:/\n", None)),
        *(("publish", [["tcp", 1, *each]]) for each in ((81, ""), (80, "::1"), (80, 1), (80,))),
        ("affinity", 1),
        ("subnet", "10.32.5.1/24"),
        ("address", "fe80::1%\n"),
    ],
)
def test_an_invalid_value_is_skipped_and_reported(field: str, value: object) -> None:
    assert parse(**{field: value}) == Record(PLAIN, ignored=(field,))


@pytest.mark.parametrize(
    "fields", [{"ports": []}, {"ports": 1}, {"select": [["name", "a"], ["b"]]}, {"select": {}}]
)
def test_a_service_without_ports_or_with_an_invalid_selector_is_unusable(fields: dict) -> None:
    assert parse(**fields) is None


@pytest.mark.parametrize(
    "definition",
    [
        Definition(()),
        Definition((HTTP, HTTP)),
        Definition(tuple(ServicePort("tcp", n, n) for n in range(1, records.MAX_STORED_PORTS + 2))),
        PLAIN._replace(check="grpc"),
        PLAIN._replace(selector=(("name", "x" * 20_000),)),
    ],
)
def test_a_definition_that_peers_would_not_understand_is_refused(definition: Definition) -> None:
    with pytest.raises(ValueError, match="service"):
        records.pack_record(Record(definition))


@pytest.mark.parametrize(
    "key", ["web", "//", "//Web", "//a.b", "a b//web", "//web@", "//web@FD00::1", "//web@fe80::1%a"]
)
def test_an_invalid_key_is_rejected(key: str) -> None:
    with pytest.raises(ValueError):
        records.parse_key(key)


def test_the_longest_id_leaves_room_for_any_vip() -> None:
    id_, vip = ServiceId("a", "b" * (records.MAX_ID_BYTES - 3)), ip_address(2**128 - 1)
    key = records.format_key(id_, vip)
    assert (records.parse_key(key), len(key)) == ((id_, vip), MAX_NAME_BYTES)
    with pytest.raises(ValueError, match="too long"):
        records.check_id(id_._replace(network="c"))
