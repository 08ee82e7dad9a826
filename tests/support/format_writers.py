"""Writes one sample of a stored format: ``python format_writers.py FORMAT DIRECTORY``.

Each function runs with the packages of the commits that loopback/test_former_formats.py names,
and imports only what all of them have. It must therefore not follow later refactoring.
"""

import asyncio
import json
import os
import sys
from ipaddress import ip_address, ip_network
from pathlib import Path
from unittest import mock

from meshnet import Addresses, FileState, Mesh, MeshConfig

ALIASES = tuple(f"{number}-{'a' * 50}" for number in range(200))
INVITATION = bytes(range(32))
EPHEMERAL_HOST, RELEASED_HOST, LEFT_HOST = (bytes([number]) * 16 for number in (1, 2, 3))
ROUTED_PREFIX, GATEWAY = ip_network("192.168.1.0/24"), bytes([4]) * 16
OWN_LAN = ip_network("192.168.1.0/28")
BOUND_ADDRESSES = bytes.fromhex("0a200005"), bytes.fromhex("020000000005")
PORT_USER = {"owner": "a program of user 33", "scope": "::"}
REFUSED_FLOW = {
    "direction": "ingress",
    "is_audit": False,
    "source": "10.32.0.2",
    "source_name": "web",
    "source_selector": "service=web",
    "destination": "10.32.0.3",
    "destination_name": "db",
    "destination_selector": "service=db",
    "protocol": "tcp",
    "port": 5432,
    "policies": ["db"],
    "packets": 3,
    "last_seen": 1.5,
}
LEASE = "10.32.0.2", "api.example.com", bytes.fromhex("c6336407"), True
PINNED_DEVICES = {"192.0.2.7": ["eth1"]}
KUBERNETES_KEY = bytes(range(32))


def build_attach_request():
    from meshnet.features.attach.store import AttachRequest, Member
    from meshnet.linux.firewall.port_mappings import PortMapping

    return AttachRequest(
        addresses=("10.32.5.7/24",),
        names=("web",),
        from_runtime=True,
        has_no_dns=True,
        published=(PortMapping("tcp", "127.0.0.1", 8080, 80, 2),),
        has_no_multicast_route=True,
        container="docker/0123456789ab",
        members=(Member("sidecar", ("log",), "docker/ba9876543210"),),
        has_no_masquerade=True,
        is_record_lost=True,
        proxied=(PortMapping("udp", "", 5353, 53),),
        is_namespace=True,
    )


async def write_machine_id(directory):
    from meshnet.node.install import identity, paths

    FileState(directory).close()
    paths.STATE_DIR, paths.MACHINE_ID = directory, directory.with_name("machine-id")
    identity.record_machine_id()


async def write_roster_marks(directory):
    from meshnet.aio.members.service import RosterJournal
    from meshnet.core.roster.decisions import build_ephemeral_mark, build_release
    from meshnet.core.roster.rules import Roster
    from meshnet.wire.identity import Identity
    from meshnet.wire.roster import Admission, Invitation, Lock, Promotion, sign_record

    key, admin = Identity.of_seed(bytes(32)), Identity.of_seed(b"\1" * 32)
    owner = key.public_key
    bodies = [
        Invitation(INVITATION),
        build_ephemeral_mark(INVITATION),
        Admission(EPHEMERAL_HOST, "ephemeral", INVITATION, admin.name),
        Admission(RELEASED_HOST, "released", INVITATION, admin.name),
        Admission(LEFT_HOST, "left", b"", admin.name),
        build_release([RELEASED_HOST], [LEFT_HOST]),
    ]
    records = [sign_record(key, owner, body) for body in (Promotion(admin.name, "admin"), Lock())]
    records += [sign_record(admin, owner, body) for body in bodies]
    with FileState(directory) as state:
        journal = await RosterJournal(state, Roster(owner, admin.name)).load()
        await journal.write(records, keeps_owner=True)


async def write_range_marker(directory):
    with FileState(directory) as state:
        mesh = Mesh(MeshConfig(listen="127.0.0.1:0"), state=state)
        async with mesh, Addresses(mesh, "10.200.0.0/24") as addresses:
            await addresses.allocate("web")


async def write_former_endpoints(directory):
    from meshnet.features.endpoints import Entry
    from meshnet.features.endpoints.endpoints import Endpoints
    from meshnet.features.endpoints.inheritance import save_records_if_evicted

    entry = Entry("web", addresses=(ip_address("192.0.2.5"),), names=ALIASES, labels=(("a", "b"),))
    mesh = Mesh(MeshConfig(listen="127.0.0.1:0"))
    async with mesh, Addresses(mesh) as addresses, Endpoints(addresses) as endpoints:
        await endpoints.put(entry)
        with FileState(directory) as state:
            evicted = mock.Mock(state=state, channel=mesh.channel, get_role=lambda _: "evicted")
            evicted.name = mesh.name
            await save_records_if_evicted(evicted)


async def write_route_gateways(directory):
    from meshnet import PeerName
    from meshnet.features.routes import STATE_FILE
    from meshnet.features.routes.router import StoredState, _write_state

    FileState(directory).close()
    gateways = {ROUTED_PREFIX: PeerName(GATEWAY)}
    state = StoredState(gateways, {ROUTED_PREFIX: 24}, frozenset([ROUTED_PREFIX]))
    _write_state(directory / STATE_FILE, state)


async def write_domains_and_sites(directory):
    from meshnet.aio.service_records import ServiceRecords
    from meshnet.features.dns.domains import pack_record, parse_servers
    from meshnet.features.routes import STATE_FILE
    from meshnet.features.routes.state import StoredState, write_state

    record = pack_record(parse_servers(["192.168.1.53"]))
    with FileState(directory) as state:
        mesh = Mesh(MeshConfig(listen="127.0.0.1:0"), state=state)
        async with mesh, ServiceRecords(mesh, len) as store:
            await store.write({"domain:office.example": record}, ())
    write_state(directory / STATE_FILE, StoredState({}, frozenset(), {ROUTED_PREFIX: OWN_LAN}))


async def write_static_records(directory):
    from meshnet.features.dns.registrar import Registrar
    from meshnet.features.dns.sources import NameChannels

    with FileState(directory) as state:
        mesh = Mesh(MeshConfig(listen="127.0.0.1:0"), state=state)
        async with mesh, NameChannels(mesh) as channels:
            await Registrar(channels).add({"NAS": [ip_address("192.0.2.5")]})


async def write_leases(directory):
    from meshnet.features.policy import LEASES_FILE, name_tracker
    from meshnet.features.policy.leases import Lease

    FileState(directory).close()
    patterns = frozenset(["*.example.com"])
    name_tracker.write_leases(directory / LEASES_FILE, {Lease(*LEASE): 1.5}, patterns)


async def write_holders(directory):
    from meshnet.features.policy import HOLDERS_FILE
    from meshnet.features.policy.binding.stored import save_seniors
    from meshnet.ids import PeerName

    FileState(directory).close()
    save_seniors(directory / HOLDERS_FILE, dict.fromkeys(BOUND_ADDRESSES, PeerName(GATEWAY)))


async def write_routes(directory):
    from meshnet import PeerName
    from meshnet.features.routes import STATE_FILE
    from meshnet.features.routes.state import StoredState, write_state

    FileState(directory).close()
    gateways = {ROUTED_PREFIX: PeerName(GATEWAY)}
    write_state(directory / STATE_FILE, StoredState(gateways, frozenset([ROUTED_PREFIX]), {}))


async def write_port_users_and_refused_flows(directory):
    from meshnet.features.policy.enforcer.refusals import Refusal, RefusalLog, _Key
    from meshnet.features.services.balancer.earlier_users import EarlierUsers, PortUser

    with FileState(directory) as state:
        users = EarlierUsers()
        users.load(state, 0)
        users.update(b"port", {PortUser(**PORT_USER)}, set(), 0)
        await users.save({b"port"})
        log = RefusalLog(directory / "policy/snapshot")
        log._put(_Key("refused", "00", "web", "db"), Refusal(**REFUSED_FLOW))
        log._is_unsaved = True
        log.save()


async def write_attachments(directory):
    from meshnet.features.attach.store import AttachmentStore

    with FileState(directory) as state:
        await AttachmentStore(state).put("web", build_attach_request())


async def write_drains(directory):
    from meshnet.features.endpoints import Entry
    from meshnet.features.services.backends.local import DrainStore

    with FileState(directory) as state:
        drains = DrainStore()
        drains.load(state, ())
        await drains.write([Entry("web", since=7)], is_drained=True)


async def write_docker_networks(directory):
    from meshnet.features.docker.networks import DockerNetwork, NetworkStore

    with FileState(directory) as state:
        NetworkStore(state)._write_journal({"id": DockerNetwork((OWN_LAN,), True, False, 1300)})


async def write_pinned_devices(directory):
    from meshnet.aio.plaintext import PlaintextMonitor

    guard = mock.Mock(run=mock.AsyncMock(), list_pins=lambda: PINNED_DEVICES)
    engine = mock.Mock(**{"views.underlay_hosts": set})
    with FileState(directory) as state:
        monitor = PlaintextMonitor(guard, engine, "0.0.0.0", mock.Mock())
        await monitor.persist(state)
        await monitor.close()


async def write_target_notes(directory):
    from meshnet import PeerName
    from meshnet.store.target_notes import TargetNotes, write_target_notes

    FileState(directory).close()
    peers = {"a:1": PeerName(GATEWAY)}
    write_target_notes(directory, TargetNotes(peers, frozenset(["b:2"]), frozenset(["c:3"])))


async def write_kubernetes(directory):
    """Write the snapshot, and the Secret's data as ``secret.json``, during a key rotation."""
    from meshnet.features.kubernetes.membership.secret import plan_secret
    from meshnet.features.kubernetes.membership.snapshot import Snapshot, write_snapshot

    first = plan_secret({}, None, "", 1.0, os.urandom, "old", 1359)
    plan = plan_secret(first.data, None, first.keyring.revision, 2.0, os.urandom, KUBERNETES_KEY)
    addresses, ipv6_range = ("192.0.2.1",), ip_network("fd12::/64")
    snapshot = Snapshot("uid", OWN_LAN, addresses, plan.keyring, KUBERNETES_KEY, ipv6_range, "ca")
    FileState(directory).close()
    write_snapshot(directory, snapshot)
    (directory / "secret.json").write_text(json.dumps(plan.data))


if __name__ == "__main__":
    asyncio.run(globals()[f"write_{sys.argv[1]}"](Path(sys.argv[2])))
