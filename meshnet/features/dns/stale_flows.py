"""Deletes the conntrack entries that keep queries to `WELL_KNOWN_ADDRESS` from the server.

NAT rules apply only to a flow's first packet. A resolver that reuses one UDP socket, as nginx does,
refreshes an entry that predates the rule for ever.
"""

from __future__ import annotations

import contextlib

from meshnet.features.dns import PORT, WELL_KNOWN_ADDRESS, BindAddress
from meshnet.features.dns.rules import UNTRANSLATED, build_dns_table_id
from meshnet.linux.firewall import conntrack, nftables


class StaleFlowCleaner:
    """Dumps the conntrack table only for a new server address, or after an untranslated query."""

    def __init__(self) -> None:
        self._cleaned: tuple[BindAddress, int] | None = None

    def clean(self, interface: str, server: BindAddress) -> None:
        """Delete the flows to the well-known address that do not reach ``server``. This blocks."""
        address = WELL_KNOWN_ADDRESS.packed

        def is_stale(flow: conntrack.Flow) -> bool:
            is_query = flow.original[2:] == (address, PORT)
            return is_query and flow.reply[:2] != (server.address.packed, server.port)

        with contextlib.suppress(OSError):  # The caller retries periodically.
            counters = nftables.read_counters(build_dns_table_id("ip", interface))
            if UNTRANSLATED in counters and (server, counters[UNTRANSLATED]) != self._cleaned:
                conntrack.delete_flows(is_stale, [address])
                self._cleaned = server, counters[UNTRANSLATED]
