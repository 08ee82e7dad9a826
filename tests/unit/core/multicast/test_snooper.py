"""The local segment's memberships and routers, and the forwarding rules for reports."""

from ipaddress import ip_address

import pytest

from meshnet.core.multicast.directory import MAX_GROUPS, GroupList
from meshnet.core.multicast.snooper import MAX_MEMBERSHIPS, ROUTER_TIMEOUT_S, Snooper
from support.multicast import (
    BLOCK,
    GROUPS,
    IS_EXCLUDE,
    build_leave,
    build_old_message,
    build_query,
    build_report,
    pack,
)
from support.samples import mac

both_families = pytest.mark.parametrize("group", GROUPS)


@pytest.fixture
def snooper():
    return Snooper(0.0, is_restart=False)


def run_until(snooper, end, *responses):
    """Run the timers, respond to each query, and return the number of queries."""
    count = 0
    while (now := snooper.next_deadline()) <= end:
        if snooper.handle_timer(now):
            count += 1
            for frame in responses:
                snooper.handle_local(frame, now)
    return count


@both_families
def test_a_leave_does_not_cut_off_a_member_whose_report_was_suppressed(snooper, group):
    run_until(snooper, 5, build_old_message(mac(1), group))
    snooper.has_changed = False
    snooper.handle_local(build_leave(mac(1), group), 5)
    run_until(snooper, 10, build_old_message(mac(2), group))
    assert list(snooper.members[pack(group)]) == [mac(2)]
    assert not snooper.has_changed
    snooper.handle_local(build_leave(mac(2), group), 10)
    run_until(snooper, 12)
    assert not snooper.members


@both_families
@pytest.mark.parametrize("leaver", [1, 2], ids=["one-of-its-sources", "another-member"])
def test_a_leave_does_not_cut_off_a_host_whose_firewall_drops_queries(snooper, group, leaver):
    joined = [ip_address(group)]
    snooper.set_source(lambda: {mac(1): joined}, 0)
    run_until(snooper, 5, build_old_message(mac(2), group))
    snooper.has_changed = False
    frames = {1: build_report(mac(1), group, BLOCK, 1), 2: build_leave(mac(2), group)}
    snooper.handle_local(frames[leaver], 5)
    run_until(snooper, 20)
    assert mac(1) in snooper.members[pack(group)]
    assert not snooper.has_changed
    joined.clear()
    snooper.handle_local(build_leave(mac(1), group), 20)
    run_until(snooper, 23)
    assert not snooper.members


def test_a_suspended_host_keeps_its_members(snooper):
    run_until(snooper, 5, build_report(mac(1), GROUPS[0]))
    assert snooper.handle_timer(86400)
    assert snooper.members


@both_families
def test_responses_leave_the_host_only_for_another_querier(snooper, group):
    responses = build_old_message(mac(1), group), build_report(mac(1), group, IS_EXCLUDE)
    run_until(snooper, 30)
    assert snooper.handle_local(responses[0], 30), "the first report is a join"
    assert not any(snooper.handle_local(frame, 30) for frame in responses)
    assert snooper.handle_remote(build_query(mac(9), group), 30)
    assert all(snooper.handle_local(frame, 30) for frame in responses)


@both_families
def test_old_reports_of_other_hosts_are_delivered_only_to_a_router(snooper, group):
    report = build_old_message(mac(1), group)
    assert not snooper.handle_remote(report, 0)
    assert snooper.handle_local(build_query(mac(9), group), 0)
    assert snooper.handle_remote(report, 0)


def test_queries_pause_while_a_router_is_local_and_members_are_relearned_after_it(snooper):
    snooper.handle_local(build_query(mac(9), GROUPS[0]), 0)
    assert run_until(snooper, ROUTER_TIMEOUT_S - 1) == 0
    assert run_until(snooper, ROUTER_TIMEOUT_S) == 1
    assert not snooper.has_router
    assert not snooper.group_list.is_complete
    run_until(snooper, ROUTER_TIMEOUT_S + 15)
    assert snooper.group_list.is_complete


@pytest.mark.parametrize(("groups", "members"), [(MAX_GROUPS + 1, 1), (1, MAX_MEMBERSHIPS + 1)])
def test_a_full_table_requests_flooding_until_it_has_room(snooper, groups, members):
    for member in range(members):
        snooper.join(
            member.to_bytes(6), [(ip_address(GROUPS[0]) + n).packed for n in range(groups)], 0
        )
    assert sum(map(len, snooper.members.values())) == groups * members - 1
    assert not snooper.group_list.is_complete
    run_until(snooper, 130)
    assert snooper.join(mac(1), [pack(GROUPS[1])], 130)
    assert snooper.group_list.is_complete


@both_families
def test_leave_of_the_last_reporter_also_removes_a_member_that_left_silently(snooper, group):
    run_until(snooper, 5, build_old_message(mac(1), group), build_old_message(mac(2), group))
    snooper.handle_local(build_leave(mac(2), group), 5)
    run_until(snooper, 8)
    assert not snooper.members


def test_leave_does_not_remove_a_slow_igmpv1_member(snooper):
    group = GROUPS[0]
    run_until(snooper, 5, build_old_message(mac(1), group, 0x12), build_old_message(mac(2), group))
    snooper.handle_local(build_leave(mac(2), group), 5)
    run_until(snooper, 16)
    assert list(snooper.members[pack(group)]) == [mac(1)]


@both_families
def test_inherited_group_survives_a_leave_if_another_member_responds(snooper, group):
    snooper.inherit(GroupList((pack(group),)))
    snooper.handle_local(build_leave(mac(2), group), 0)
    run_until(snooper, 8, build_old_message(mac(1), group))
    assert list(snooper.members[pack(group)]) == [mac(1)]


@both_families
def test_report_leaves_a_host_of_a_large_mesh_only_for_a_querier(snooper, group):
    assert not snooper.handle_local(build_report(mac(1), group), 20, needs_querier=True)
    assert pack(group) in snooper.members
    snooper.handle_remote(build_query(mac(9), group), 21)
    assert snooper.handle_local(build_report(mac(2), group), 22, needs_querier=True)
