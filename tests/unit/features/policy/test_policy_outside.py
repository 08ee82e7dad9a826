"""Rules for DNS names and for `internet`: their syntax, their addresses, and their leases."""

import json
import random
from ipaddress import ip_address

import pytest

from meshnet.errors import PolicyError
from meshnet.features.endpoints import Entry
from meshnet.features.policy import leases
from meshnet.features.policy.engine.engine import PolicyEngine
from meshnet.features.policy.leases import MIN_LEASE_S, RENEWAL_SLACK_S, Lease, LeaseTable
from meshnet.features.policy.messages import PortFact
from meshnet.features.policy.native.policy_file import parse_file
from meshnet.features.policy.native.records import pack_policy, parse_policy_spec
from meshnet.features.policy.native.specs import build_table
from meshnet.features.policy.outside import is_public, list_admitting
from meshnet.features.policy.updates import pack_update
from support.matrix import seeds
from support.networkpolicy import overlay
from support.networkpolicy.kinds import ENDPOINT, NATIVE, PORT, SETTINGS
from support.samples import mac

OURS, THEIRS = overlay.PEERS.values()
NAME, WILDCARD = "api.example.com", "*.example.com"
OWN, SERVER = "10.0.1.1", "198.51.100.7"
PUBLIC = SERVER, "2001:db8::7", "64:ff9b::c633:6407"
PRIVATE = "10.9.0.1", "172.31.0.1", "192.168.0.1", "100.64.0.1", "fd12::1", "64:ff9b::c0a8:1"
FORBIDDEN = (
    *("127.0.0.1", "0.0.0.0", "169.254.7.7", "224.0.0.1", "255.255.255.255", "::1", "::"),
    *("fe80::1", "ff02::1", "::7f00:1", "64:ff9b::7f00:1", "64:ff9b::a9fe:707", "2002:7f00:1::1"),
)
EXPIRY = MIN_LEASE_S + RENEWAL_SLACK_S


def parse_rule(text, key="to"):
    rules = f"{'connect' if key == 'to' else 'accept'} = [{{ {key} = {json.dumps(text)} }}]"
    return parse_file(f'[p]\nselect = "name=a"\n{rules}').policies["p"]


@pytest.mark.parametrize(
    ("text", "canonical"),
    [
        (" API.Example.com. ", NAME),
        ("*.Example.com.", WILDCARD),
        ("Internet", "internet"),
        ("1password.com", "1password.com"),
        ("dead.beef", "dead.beef"),
        ("name=db.example.com", "name=db.example.com"),
        ("app.kubernetes.io/name=db", "app.kubernetes.io/name=db"),
        ("192.0.2.1", "192.0.2.1"),
    ],
)
def test_destination_has_one_form_in_files_and_records(text, canonical):
    spec = parse_rule(text)
    assert build_table(spec)["connect"] == [{"to": canonical}]
    assert parse_policy_spec(pack_policy(spec)) == (spec, True)


@pytest.mark.parametrize(
    "text",
    [
        *("db", "*", "*.", "a.*.com", "*example.com", "*.*.com", "a..com", "a.com..", "a b.com"),
        *("https://a.com", "a.com:443", "a.com/v1", "bücher.example", "192.0.2.300", "*.1"),
        *("internet.", "db.mesh.internal", "*.mesh.internal", "a.localhost", f"{'a' * 64}.com"),
    ],
)
def test_invalid_destination_is_refused(text):
    with pytest.raises(PolicyError):
        parse_rule(text)


@pytest.mark.parametrize("text", [NAME, WILDCARD, "internet"])
def test_source_is_never_a_name(text):
    with pytest.raises(PolicyError):
        parse_rule(text, "from")
    spec, is_understood = parse_policy_spec(
        b'{"select":{},"accept":[{"from":"%s"}]}' % text.encode()
    )
    assert (spec.rules, is_understood) == ({"ingress": ()}, False)


@pytest.mark.parametrize("text", [*PUBLIC, *PRIVATE, *FORBIDDEN])
def test_private_address_needs_an_exact_name_or_a_forwarded_domain(text):
    address = ip_address(text)
    plain, forwarded = (list_admitting(NAME, address, is_forwarded=each) for each in (False, True))
    assert (WILDCARD in plain, is_public(address)) == (text in PUBLIC,) * 2
    assert (NAME in plain, WILDCARD in forwarded) == (text not in FORBIDDEN,) * 2
    assert Host("internet").allows(text) == (text in PUBLIC)


class Host:
    """A lease table that feeds an engine, in which one container has rules to ``destinations``."""

    def __init__(self, *destinations):
        self.table, self.engine = LeaseTable(), PolicyEngine(OURS, overlay.SETTINGS)
        self.put_endpoint(OURS, OWN)
        self.engine.handle_fact(
            PORT, "port/a", PortFact(7, "veth7", mac(7).hex(), (OWN,), 0, False)
        )
        self.allow(*destinations)

    def put_endpoint(self, peer, address):
        entry = address and Entry("port/a", "container", addresses=(ip_address(address),))
        self.engine.handle_fact(ENDPOINT, f"{peer}/1", entry and overlay.pack_slot(entry))

    def allow(self, *destinations):
        self.table.set_patterns(frozenset(destinations))
        record = {"select": {}, "connect": [{"to": each} for each in destinations]}
        self.engine.handle_fact(NATIVE, "p", json.dumps(record))

    def resolve(self, name, address, client=OWN, at=0.0, ttl_s=1):
        return self.table.renew(Lease(client, name, ip_address(address).packed, False), at, ttl_s)

    def allows(self, address, now=0.0, **options):
        self.table.expire(now)
        for update in self.table.take_updates(now):
            self.engine.handle_fact(*pack_update(update))
        self.engine.compile()
        ends = ip_address(OWN).packed, ip_address(address).packed
        return self.engine.judge("egress", *ends, "tcp", 443, **options).is_allowed


@pytest.mark.parametrize("destination", [NAME, "internet"])
def test_rule_excludes_the_overlay_as_that_changes(destination):
    host = Host(destination)
    host.resolve(NAME, SERVER)
    assert host.allows(SERVER)
    host.put_endpoint(THEIRS, SERVER)
    assert not host.allows(SERVER)
    host.put_endpoint(THEIRS, None)
    assert host.allows(SERVER)
    host.resolve(NAME, PUBLIC[2])
    host.engine.handle_fact(SETTINGS, "", overlay.SETTINGS._replace(networks=("198.51.100.0/24",)))
    assert not host.allows(SERVER)
    assert not host.allows(PUBLIC[2])


def test_lease_lasts_for_the_ttl_or_an_hour_and_then_admits_only_open_connections():
    host = Host(NAME)
    host.resolve(NAME, SERVER)
    host.resolve(NAME, PUBLIC[1], ttl_s=86400)
    assert not host.resolve(NAME, SERVER, at=10)  # This renewal needs no write.
    assert host.allows(SERVER, MIN_LEASE_S + 10)
    assert not host.allows(SERVER, EXPIRY)
    assert host.allows(PUBLIC[1], 86400)
    host.table.purge(EXPIRY, {ip_address(SERVER).packed})
    assert host.allows(SERVER, EXPIRY, is_open=True)
    host.resolve(NAME, SERVER, at=EXPIRY)
    assert host.allows(SERVER, EXPIRY)
    host.table.purge(2 * EXPIRY, ())
    assert not host.allows(SERVER, 2 * EXPIRY, is_open=True)


def test_address_stays_while_any_of_its_names_has_a_rule():
    host = Host()
    host.resolve(NAME, SERVER)
    host.resolve("other.example", SERVER, client="10.0.1.2")
    verdicts = []
    for destinations in ((), (WILDCARD, "other.example"), (NAME,), ("example.com",)):
        host.allow(*destinations)
        verdicts.append(host.allows(SERVER))
    assert verdicts == [False, True, True, False]
    names = (host.table.find_name(ip_address(SERVER).packed, each) for each in (OWN, "", "::1"))
    assert list(names) == [NAME, "other.example", ""]


@pytest.mark.parametrize("seed", seeds(3))
def test_flooding_clients_evict_only_their_own_leases(seed, monkeypatch):
    for name, value in {"MAX_LEASES": 64, "MAX_LEASES_PER_CLIENT": 16, "FAIR_SHARE": 4}.items():
        monkeypatch.setattr(leases, name, value)
    rng, host = random.Random(seed), Host()
    host.resolve(NAME, SERVER)
    host.allow(WILDCARD)
    assert host.allows(SERVER)
    for number in range(600):
        address = str(ip_address("2001:db8::") + number)
        # The victim floods too, but only with names that no rule has.
        client, domain = rng.choice([(OWN, "org"), *((f"10.0.9.{n}", "com") for n in range(6))])
        host.resolve(f"n{number}.example.{domain}", address, client)
        assert host.allows(address) == (domain == "com")
        assert len(host.table) <= 64
    assert host.allows(SERVER)
    assert len(host.engine.compiler.index.workloads) <= 65


def test_names_without_a_rule_evict_no_lease_of_a_rule(monkeypatch):
    monkeypatch.setattr(leases, "MAX_LEASES", 8)
    host = Host(NAME)
    host.resolve(NAME, SERVER)
    for number in range(50):
        host.resolve("other.example", PUBLIC[1], f"10.0.9.{number}")
    assert (host.allows(SERVER), len(host.table)) == (True, 8)


def test_expired_lease_spares_no_connection_to_a_workload():
    host = Host(NAME)
    host.put_endpoint(THEIRS, SERVER)
    host.resolve(NAME, SERVER)
    assert not host.allows(SERVER, EXPIRY, is_open=True)


def test_departed_clients_make_room_before_an_active_one(monkeypatch):
    monkeypatch.setattr(leases, "MAX_LEASES", 8)
    host = Host(NAME)
    for number in range(50):
        host.resolve(NAME, PUBLIC[1], f"10.0.9.{number}")
        if not number % 4:
            host.resolve(NAME, SERVER)
            host.resolve(NAME, PUBLIC[2])
        assert host.allows(SERVER)
        assert host.allows(PUBLIC[2])
