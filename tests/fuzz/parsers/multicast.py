"""No frame makes the snooper raise or announce an invalid list, and group lists round-trip.

The input is used as a frame, as an IGMP and an MLD message with valid checksums, and as a list.
"""

import contextlib
from collections.abc import Iterator

from meshnet.core.multicast.directory import GroupList, pack_group_list, parse_group_list
from meshnet.core.multicast.packets import find_group, is_snooped
from meshnet.core.multicast.snooper import Snooper
from meshnet.wire.cursor import MalformedError
from support import multicast
from support.multicast import GROUPS, ICMPV6, IGMP, PIM, build_frame
from support.samples import mac

COVERS = ("meshnet.core.multicast.packets", "meshnet.core.multicast.directory:parse_group_list")


def check(data: bytes) -> None:
    snooper, body = Snooper(0.0, is_restart=False), data[:2] + bytes(2) + data[4:1400]
    igmp, mld = (
        build_frame(mac(1), GROUPS[0], IGMP, body),
        build_frame(mac(1), GROUPS[1], ICMPV6, body),
    )
    for frame in (data, igmp, mld):
        assert (group := find_group(frame)) is None or is_snooped(group)
        snooper.handle_remote(frame, 0.0)
        snooper.handle_local(frame, 0.0)
    snooper.handle_timer(0.0)
    lists = [snooper.group_list]
    with contextlib.suppress(MalformedError):
        lists.append(parse_group_list([data or None]))
    for each in lists:
        assert parse_group_list(pack_group_list(each)) == each


def seeds() -> Iterator[bytes]:
    yield b""
    yield from filter(
        None, pack_group_list(GroupList(tuple(map(multicast.pack, GROUPS)), True, True))
    )
    for group, headers_bytes in zip(GROUPS, (34, 62), strict=True):
        yield multicast.build_data(mac(1), group)
        yield build_frame(mac(1), group, PIM, b"\x20\0\0\0")
        builders = multicast.build_old_message, multicast.build_leave, multicast.build_query
        frames = [build(mac(1), group) for build in builders]
        frames += [multicast.build_report(mac(1), group, kind, kind % 2) for kind in range(8)]
        for frame in frames:
            yield frame
            yield frame[headers_bytes:]
