"""Tests that the OpenFlow encoder matches `ovs-ofctl` byte for byte (openflow.json)."""

import json
from pathlib import Path

import pytest

from meshnet.ovs.openflow import (
    DROP,
    LOCAL,
    Match,
    TunnelTarget,
    pack_add_flow,
    pack_aggregate_request,
    pack_delete_flow,
    pack_goto_table,
    pack_output,
    pack_set_config,
    pack_to_controller,
)

XID = 6  # The transaction id that ovs-ofctl used.
TO_ONE, TO_TWO = bytes.fromhex("020000000001"), bytes.fromhex("020000000002")
FROM_IPV4 = Match(10, eth_src=TO_ONE, tunnel_id=42, tunnel_src="192.0.2.7")
FROM_IPV6 = Match(10, eth_src=TO_ONE, tunnel_id=42, tunnel_src="2001:db8::7")
TO_HOST = pack_output(LOCAL)
ENCODED = [
    pack_add_flow(XID, 5, 40, Match(10), pack_goto_table(1)),
    pack_add_flow(XID, 5, 6, Match(), pack_to_controller(), table=1),
    pack_add_flow(XID, 7 << 32 | 6, 7, Match(tunnel_src="192.0.2.7"), DROP, table=1, timeout_s=10),
    pack_add_flow(XID, 5, 40, FROM_IPV4, TO_HOST),
    pack_add_flow(XID, 5, 40, FROM_IPV6, TO_HOST),
    pack_add_flow(
        XID, 6, 40, Match(LOCAL, eth_dst=TO_ONE), pack_output(10, TunnelTarget(42, "192.0.2.7"))
    ),
    pack_add_flow(
        XID,
        6,
        40,
        Match(LOCAL, eth_dst=TO_TWO),
        pack_output(10, TunnelTarget(42, "2001:db8::7")),
    ),
    pack_add_flow(XID, 0, 10, Match(10), DROP),
    pack_add_flow(XID, 0, 5, Match(1, is_multicast=True), DROP),
    pack_delete_flow(XID, 40, Match(LOCAL, eth_dst=TO_ONE)),
    pack_aggregate_request(XID, 5 << 32, 0xFFFFFFFF << 32),
    pack_set_config(3),
]
RECORDED = json.loads(Path(__file__).with_name("openflow.json").read_text(encoding="utf-8"))


@pytest.mark.parametrize(
    ("ours", "theirs"),
    list(zip(ENCODED, RECORDED, strict=True)),
    ids=[each["said"] for each in RECORDED],
)
def test_messages_match_ovs_ofctl(ours: bytes, theirs: dict[str, str]) -> None:
    assert ours.hex() == theirs["message"]
