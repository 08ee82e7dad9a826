"""The forwarder asks the servers that the host would ask, in the same order."""

import asyncio

import dns.flags
import dns.message
import dns.reversename
import pytest
from dns.rcode import NOERROR, NXDOMAIN, SERVFAIL

from meshnet.features.dns.server import forwarder as forwarding
from meshnet.features.dns.server.forwarder import Forwarder
from meshnet.features.dns.server.messages import parse_query
from support.names import Upstream, build_response, free_port


@pytest.fixture(autouse=True)
def _short_stagger_and_long_timeouts(monkeypatch):
    monkeypatch.setattr(forwarding, "STAGGER_DELAY_S", 0.01)
    monkeypatch.setattr(forwarding, "FAILOVER_S", 20.0)
    monkeypatch.setattr(forwarding, "TIMEOUT_S", 30.0)


class Company(Upstream):
    """A server that is slow for `slow.test`, fails `broken.test` and ignores `lost.test`."""

    is_down = False

    def datagram_received(self, data, source):
        name = dns.message.from_wire(data).question[0].name.to_text()
        if name == "slow.test.":
            asyncio.get_running_loop().call_later(0.1, super().datagram_received, data, source)
        elif name != "lost.test." and not self.is_down:
            super().datagram_received(data, source)


def respond_as_company(query):
    return [build_response(query, SERVFAIL if "broken" in str(query.question) else NOERROR)]


def deny(query):
    return [build_response(query, NXDOMAIN)]


async def forward(forwarder, name):
    query = parse_query(dns.message.make_query(name, "A").to_wire())
    return dns.message.from_wire(await forwarder.forward(query, over_tcp=False))


def build_forwarder(*upstreams):
    forwarder = Forwarder(list)
    forwarder.configure([each.address for each in upstreams], [])
    return forwarder


def test_slow_answer_or_servfail_does_not_promote_the_second_server():
    async def test():
        async with Company(respond_as_company) as company, Upstream(deny) as public:
            forwarder = build_forwarder(company, public)
            names = ("slow.test", "db.test", "broken.test", "db.test", "slow.test")
            codes = [(await forward(forwarder, name)).rcode() for name in names]
            assert codes == [NOERROR, NOERROR, NXDOMAIN, NOERROR, NOERROR]
            assert public.queried == ["broken.test."]

    asyncio.run(test())


@pytest.mark.parametrize("is_down", [False, True])
def test_first_server_is_awaited_again_once_it_responds_after_a_timeout(monkeypatch, is_down):
    async def test():
        async with Company() as company, Upstream(deny) as public:
            forwarder, company.is_down = build_forwarder(company, public), is_down
            with monkeypatch.context() as patch:
                patch.setattr(forwarding, "FAILOVER_S", 0.05)
                patch.setattr(forwarding, "RETRANSMIT_S", 0.05)
                assert (await forward(forwarder, "lost.test")).rcode() == NXDOMAIN
                company.is_down = False
                async with asyncio.timeout(20):
                    while not forwarder.upstreams.is_responsive(company.address):
                        await asyncio.sleep(0.01)
            assert (await forward(forwarder, "slow.test")).rcode() == NOERROR

    asyncio.run(test())


def test_oversized_response_is_truncated_for_a_client_without_edns():
    def respond(query):
        response = build_response(query)
        for number in range(100):
            response.answer += build_response(query, address=f"192.0.2.{number}").answer
        return [response]

    async def test():
        async with Upstream(respond) as upstream:
            assert (await forward(build_forwarder(upstream), "many.test")).flags & dns.flags.TC

    asyncio.run(test())


@pytest.mark.parametrize("is_own_behind_stub", [False, True])
def test_stub_of_systemd_resolved_gets_all_queries_that_it_can_answer(
    monkeypatch, is_own_behind_stub
):
    async def test():
        async with Upstream() as stub, Upstream() as behind:
            # Each fake server has a port of its own, in place of an address of its own.
            own = ("127.0.0.1", free_port())
            servers = {"127.0.0.53": stub.address, "192.0.2.1": behind.address, "10.32.0.1": own}
            monkeypatch.setattr(forwarding, "_add_port", servers.get)
            listed = ["10.32.0.1"] * is_own_behind_stub + ["192.0.2.1"]
            forwarder = Forwarder(lambda: ["127.0.0.53"], lambda: listed)
            forwarder.configure([], [own], ["10.32.0.0/12"])
            to_stub = ["git.vpn.test.", str(dns.reversename.from_address("192.168.1.5"))]
            direct = ["word.", str(dns.reversename.from_address("10.32.0.9"))]
            for name in (*to_stub, *direct):
                await forward(forwarder, name)
            expected = ([], to_stub + direct) if is_own_behind_stub else (to_stub, direct)
            assert (stub.queried, behind.queried) == expected

    asyncio.run(test())
