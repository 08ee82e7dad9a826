"""DNS test helpers: populated zones and a fake upstream server."""

import asyncio
import contextlib
import socket
from collections import Counter
from ipaddress import ip_address

import dns.message
import dns.rcode
import dns.rrset

from meshnet.features.dns.changes import (
    AddressOwners,
    HostRecords,
    ServedHosts,
)
from meshnet.features.dns.index import NameIndex
from meshnet.features.dns.private_names import PrivateNames
from meshnet.features.dns.records import RecordTable
from meshnet.features.dns.server.zone import Zone
from meshnet.features.dns.service_table import ServiceTable

EXTERNAL_ADDRESS = "198.51.100.7"


def build_entry(names, *addresses, kind="container", must_be_held=True, **optional):
    return [
        kind,
        names.split(),
        [ip_address(each).packed.hex() for each in addresses],
        must_be_held,
        optional,
    ]


def dump_state(value):
    """Return the state of a `NameIndex` as plain values, which reveal any leftover entry."""
    if isinstance(value, NameIndex | PrivateNames | RecordTable | ServiceTable):
        return {name: dump_state(each) for name, each in vars(value).items()}
    return list(map(dump_state, value)) if isinstance(value, tuple) else value


def build_owner_record(first, last, host):
    return [ip_address(first).packed.hex(), ip_address(last).packed.hex(), host]


def build_zone(*entries, domain="mesh.internal", counts=None):
    """Return a zone and its index with all ``entries`` on host `one`, which owns half of the
    /23."""
    index = NameIndex()
    index.apply(ServedHosts(["one"]))
    index.apply(
        AddressOwners(
            [
                build_owner_record("10.32.0.0", "10.32.0.255", "one"),
                build_owner_record("10.32.1.0", "10.32.1.255", "two"),
            ]
        )
    )
    index.apply(HostRecords("one", {str(key): entry for key, entry in enumerate(entries)}))
    return Zone(index, domain, 1, Counter() if counts is None else counts), index


def free_port():
    """Return a port of 127.0.0.1 that is free for both UDP and TCP."""
    while True:
        with (
            socket.create_server(("127.0.0.1", 0)) as tcp,
            socket.socket(type=socket.SOCK_DGRAM) as udp,
            contextlib.suppress(OSError),
        ):
            udp.bind(tcp.getsockname())
            return tcp.getsockname()[1]


def build_response(query, code=dns.rcode.NOERROR, address=EXTERNAL_ADDRESS):
    answer = dns.message.make_response(query)
    answer.set_rcode(code)
    if code == dns.rcode.NOERROR:
        answer.answer.append(dns.rrset.from_text(query.question[0].name, 60, "IN", "A", address))
    return answer


class Upstream(asyncio.DatagramProtocol):
    """A fake upstream DNS server that replies with the messages returned by ``respond(query)``.

    ``queried`` lists the names received, excluding loop probes.
    """

    def __init__(self, respond=lambda question: [build_response(question)]):
        self.respond, self.queried = respond, []

    async def __aenter__(self):
        loop = asyncio.get_running_loop()
        self._transport, _ = await loop.create_datagram_endpoint(lambda: self, ("127.0.0.1", 0))
        self.address = self._transport.get_extra_info("sockname")
        return self

    async def __aexit__(self, *_):
        self._transport.close()

    def datagram_received(self, data, source):
        query = dns.message.from_wire(data)
        if "meshnet-loop" not in (name := query.question[0].name.to_text()):
            self.queried.append(name)
        for answer in self.respond(query):
            self._transport.sendto(answer.to_wire(), source)
