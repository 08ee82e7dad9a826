"""Classification of multicast frames, and parsing of IGMP and MLD."""

import pytest

from meshnet.core.multicast.packets import Kind, find_group, parse_control
from support import multicast
from support.multicast import GROUPS, build_data, build_old_message, build_report, pack
from support.samples import mac

MAC = mac(1)


@pytest.mark.parametrize("group", [*GROUPS, "224.0.1.1", "239.0.0.1", "ff02::1:2", "ff05::2"])
def test_data_is_classified_by_ip_address_unless_it_is_tagged(group):
    frame = build_data(MAC, group)
    assert find_group(frame) == pack(group)
    assert find_group(frame[:12] + b"\x81\0\0\7" + frame[12:]) is None
    assert find_group(build_old_message(MAC, group)) is None


@pytest.mark.parametrize(
    "group", ["224.0.0.18", "224.0.0.251", "ff02::1", "ff02::fb", "ff02::1:ff12:3456", "10.0.0.1"]
)
def test_control_groups_are_not_snooped(group):
    assert find_group(build_data(MAC, group)) is None


@pytest.mark.parametrize("group", GROUPS)
@pytest.mark.parametrize(
    ("record_type", "sources", "joins", "leaves"),
    [
        (multicast.IS_EXCLUDE, 0, 1, 0),
        (multicast.IS_INCLUDE, 2, 1, 0),
        (multicast.TO_EXCLUDE, 1, 1, 0),
        (multicast.ALLOW, 1, 1, 0),
        (multicast.TO_INCLUDE, 0, 0, 1),
        (multicast.BLOCK, 1, 0, 1),
        (7, 0, 0, 0),
    ],
)
def test_records_are_joins_or_possible_leaves(group, record_type, sources, joins, leaves):
    message = parse_control(build_report(MAC, group, record_type, sources) + b"padding")
    assert (message.joined, message.left) == ((pack(group),) * joins, (pack(group),) * leaves)


@pytest.mark.parametrize("group", GROUPS)
def test_routers_are_recognised(group):
    hello = multicast.build_frame(MAC, group, multicast.PIM, b"\x20\0\0\0")
    advertisement = build_old_message(MAC, group, 0x30, 151)
    assert parse_control(hello).kind is parse_control(advertisement).kind is Kind.ROUTER


@pytest.mark.parametrize("group", GROUPS)
def test_a_report_with_a_bad_checksum_is_ignored(group):
    assert parse_control(build_report(MAC, group)[:-1] + b"\7") is None
