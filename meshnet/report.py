"""The JSON schema of `meshnet report` and related API responses, as TypedDicts.

A node omits the keys of capabilities that it lacks, whereas an empty value means that there is
nothing to report. A node of the last release lacks newer keys, which readers must tolerate.

This module does not use ``from __future__ import annotations``, which would make each TypedDict
compile its annotations from strings and double the import time.
"""

import enum
from typing import Literal, NotRequired, TypedDict

ConnectionState = Literal["established", "connecting", "retrying", "failed", "ourselves"]
"""The state of a connection; `ourselves` means that the address leads to this peer."""
TargetState = Literal["established", "connecting", "retrying", "failed", "ourselves", "resting"]
"""The state of a dial target; a `resting` peer is reachable through others, and needs no link."""
Role = Literal["admin", "member", "evicted", "none"]
"""A host's role in a locked mesh; `none` means that it has not been admitted."""


class PeerConnection(TypedDict):
    """A link to the peer ``name``, which is ``established`` if both ends announce it."""

    name: str
    established: bool


class GoneReport(TypedDict):
    """The status of an unreachable peer.

    ``reason`` is ``goodbye`` after a graceful shutdown, ``lost`` after a failure, or ``not_seen``
    if the peer has not been reached since this node started. ``for_s`` is the known duration,
    across restarts. ``forgotten_in_s`` is the remaining lease, or null with ``--peer-lease never``.
    """

    reason: Literal["goodbye", "lost", "not_seen"]
    for_s: float
    forgotten_in_s: float | None


class PeerReport(TypedDict):
    """One known peer, with the ``connections`` that it announces. ``gone`` is null if reachable.

    ``overlay_addresses`` are its host's addresses, without containers. A node takes them from the
    host's endpoint record. Otherwise they are from ARP and ND, and may be released. ``version`` is
    empty if the peer's release does not announce it. ``role`` is null unless the mesh is locked;
    ``nickname`` is then the admitted one.
    """

    name: str
    nickname: str
    role: NotRequired[Role | None]
    version: NotRequired[str]
    reachable: bool
    gone: GoneReport | None
    overlay_addresses: NotRequired[list[str]]
    connections: list[PeerConnection]


ConnectionPath = Literal["direct", "relay", "tcp", "fastpath", ""]
"""How frames reach a peer, or an empty string if they do not."""


class ConnectionReport(TypedDict):
    """One linked peer or, if ``peer`` is empty, one address that is being dialled.

    ``reason`` explains a state other than ``established``. ``fastpath`` explains why an available
    fast path is not used. ``loss`` is a fraction from 0 to 1. ``mtu`` is the peer's overlay MTU,
    or null for a library peer without a frame port.
    ``path_mtu`` is the confirmed underlay path MTU: initially 576 bytes (1280 for IPv6), rising
    once large frames are sent. ``train_limit`` is the most datagrams that are encrypted together
    for the peer; 0 means that each is encrypted alone. Unknown values are null.
    """

    peer: str
    nickname: str
    address: str
    direction: Literal["outbound", "inbound"]
    state: ConnectionState
    reason: str
    path: ConnectionPath
    fastpath: str
    encrypted: bool
    cipher: str
    rtt_ms: float | None
    loss: float | None
    mtu: int | None
    path_mtu: int | None
    train_limit: int | None


class ChannelReport(TypedDict):
    """The status of one replicated state channel. Peers in sync have the same ``digest``."""

    name: str
    type: str
    entries: int
    digest: str


class RouteReport(TypedDict):
    """The route to one peer.

    ``cost`` is the sum of its link costs, in units of 0.1 ms (wire.md section 6.5). ``udp`` is true
    if UDP works on every hop. Otherwise frames pass only if ``tcp`` is true, through tunnels.
    ``force_tcp`` is true if they do so because one end has --force-tcp.
    """

    peer: str
    via: str
    hops: int
    cost: int
    udp: bool
    tcp: NotRequired[bool]
    force_tcp: NotRequired[bool]


class TargetReport(TypedDict):
    """A dial target: a configured address (``given``), or a discovered peer.

    ``address`` was dialled last, or will be dialled first. ``reason`` is the last dial's outcome.
    The state ``resting`` means that no link is needed. ``failures`` counts consecutive failed dials
    and short-lived links, and is 0 while linked. ``next_try_s`` is the maximum delay until the next
    dial; it is null if the target is linked, being dialled, not needed, or this node.
    ``has_left`` marks a configured address whose peer has left the mesh or was removed from it.
    ``seed_of`` is the configured name of several hosts that has resolved to the address, or "".
    """

    address: str
    addresses: list[str]
    given: bool
    peer: str
    nickname: str
    state: TargetState
    failures: int
    next_try_s: float | None
    reason: str
    has_left: NotRequired[bool]
    seed_of: NotRequired[str]


class ExplainCause(enum.StrEnum):
    """A cause of a peer's connectivity state. The values are stable; their messages are not."""

    DIRECT = "direct"
    """Frames take the direct path."""
    RELAYED = "relayed"
    """Frames are relayed through other peers."""
    TCP_FALLBACK = "tcp_fallback"
    """No route has UDP on every hop, so frames travel over TCP."""
    NO_TCP_FALLBACK = "no_tcp_fallback"
    """No route has UDP on every hop, and frames cannot travel over TCP either."""
    NAT_TRAVERSED = "nat_traversed"
    """Frames take a direct path through NAT, which needs no link between the two peers."""
    NAT_INCOMPATIBLE = "nat_incompatible"
    """A direct path through the two NATs would require guessing ports."""
    NAT_NOT_TRAVERSED = "nat_not_traversed"
    """Hole punching is in progress, has failed so far, or is unavailable."""
    NAT_NO_HAIRPIN = "nat_no_hairpin"
    """Both peers are behind one NAT, which does not forward packets between its inside hosts."""
    NAT_NO_OBSERVER = "nat_no_observer"
    """The public address of one end is unknown, because no peer outside its NAT sees it."""
    NO_COMMON_IP_VERSION = "no_common_ip_version"
    """One end has only IPv4 addresses, and the other only IPv6 addresses."""
    DIALLING = "dialling"
    """The first TCP connection attempt is pending or in progress."""
    DIAL_FAILED = "dial_failed"
    """The TCP connection attempt failed."""
    OWN_ADDRESS = "own_address"
    """The address leads to this node itself."""
    LINK_REFUSED = "link_refused"
    """TCP connected, but one end refused the link."""
    NOT_A_MEMBER = "not_a_member"
    """The mesh is locked, and one end is not a member of it."""
    JOIN_DEFERRED = "join_deferred"
    """No admin has redeemed this host's token yet, and this host keeps trying."""
    LINK_LOST = "link_lost"
    """The link was lost, and the peer is being redialled."""
    CONN_LIMIT = "conn_limit"
    """The peer is not dialled, because this node has reached --conn-limit."""
    NOT_NEEDED = "not_needed"
    """The peer is reachable via others, and this node already has enough links (--degree)."""
    NOT_DIALLED = "not_dialled"
    """The peer is known, but is not dialled because of --no-discovery."""
    NO_ADDRESS = "no_address"
    """The peer advertises no address, so it can only be linked by dialling this node."""
    NO_ROUTE = "no_route"
    """No reachable peer has a link to the peer."""
    PEER_LEFT = "peer_left"
    """The peer announced that it is shutting down, or that it has no links left."""
    PEER_GONE = "peer_gone"
    """The peer has been unreachable for some time, and is removed when its lease expires."""
    ON_DEMAND = "on_demand"
    """There is a route. The mesh is larger than --degree, so sessions are established on demand."""
    SESSION_STARTING = "session_starting"
    """The session handshake is in progress."""
    NO_UDP_ANSWER = "no_udp_answer"
    """The peer does not respond over UDP."""
    PROBES_LOST = "probes_lost"
    """The session was closed because all probes went unanswered."""
    PROBE_LOSS = "probe_loss"
    """Some of the session's probes are being lost."""
    FASTPATH = "fastpath"
    """The kernel fast path to the peer is in use, or the message says why it is not."""
    ROUTE = "route"
    """This host's routes may misroute the peer's packets, typically into the overlay network."""
    MTU_MISMATCH = "mtu_mismatch"
    """The two ends have different overlay MTUs."""


class TroubleReport(TypedDict):
    """A health warning (`meshnet.troubles.Trouble`), active for ``since_s`` seconds."""

    id: str
    text: str
    about: str
    since_s: float
    advice: str
    command: str


class CauseReport(TypedDict):
    """One cause in an `Explanation`: its stable id, and a description."""

    cause: ExplainCause
    text: str


class AttemptReport(TypedDict):
    """The result of the last attempt to reach a peer address: TCP for links, UDP for sessions."""

    address: str
    transport: Literal["tcp", "udp"]
    result: str


class NatKind(enum.StrEnum):
    """The behaviour of the NAT in front of a peer, with the names of RFC 3489 section 5."""

    NONE = "none"
    """Other peers see the peer at an address that it has or announces."""
    FULL_CONE = "full-cone"
    """A port has one mapping, to which any host may send."""
    RESTRICTED = "restricted"
    """A port has one mapping, which admits the hosts that it has contacted."""
    PORT_RESTRICTED = "port-restricted"
    """A port has one mapping, which admits only the hosts and ports that it has contacted."""
    SYMMETRIC = "symmetric"
    """A port has a different mapping for each destination."""
    CONE = "full-cone-or-restricted"
    """Only a third host can tell these two apart."""
    UNCLASSIFIED = "unclassified"
    """There is a NAT, but the test is in progress or needs a second host outside the NAT."""
    UNKNOWN = "unknown"
    """No peer sees the peer's UDP traffic, or it does not take part in NAT traversal."""


class NatReport(TypedDict):
    """The NAT in front of one peer, and the public addresses at which it was last seen."""

    kind: NatKind
    addresses: list[str]


class Explanation(TypedDict):
    """The connectivity diagnosis for one peer, or for one dialled address.

    ``peer`` is empty until the peer at the address is known. ``causes`` has at least one entry, the
    most important first. ``connection`` and ``troubles`` are the matching parts of the report.
    """

    peer: str
    nickname: str
    causes: list[CauseReport]
    link: Literal["up", "down"]
    connection: ConnectionReport | None
    route: RouteReport | None
    attempts: list[AttemptReport]
    local_nat: NotRequired[NatReport]
    remote_nat: NotRequired[NatReport]
    troubles: NotRequired[list[TroubleReport]]


class RefusalReport(TypedDict):
    """The number of peer links that this node, or the remote end, refused with one close code."""

    code: str
    by: Literal["us", "them"]
    count: int


class ControlReport(TypedDict):
    """The counters of control links and data sessions with peers since the node started."""

    counters: dict[str, int]
    links_refused: list[RefusalReport]


class WorkerReport(TypedDict):
    """The status of one worker process (``--workers``).

    ``port`` is its UDP port. ``lanes`` is the number of peers with which it exchanges frames
    directly. ``starts`` is greater than 1 if it has crashed.
    """

    number: int
    pid: int
    port: int
    ready: bool
    starts: int
    lanes: int
    counters: dict[str, int]


class DataPathReport(TypedDict):
    """The status and counters of the user-space data path, including its workers.

    ``on_demand`` means that the mesh is larger than ``--degree``, so that sessions are established
    only when frames need them.
    """

    on_demand: bool
    offloads: dict[str, str]
    counters: dict[str, int]
    drops: dict[str, int]
    workers: list[WorkerReport]
    multicast_groups: NotRequired[int]
    """The number of snooped groups with a subscriber on this host."""


class MulticastPeer(TypedDict):
    """A peer in the multicast report."""

    name: str
    nickname: str


class MulticastGroup(TypedDict):
    """A group, the peers with subscribers, and the MAC addresses of this host's subscribers."""

    group: str
    peers: list[MulticastPeer]
    local_macs: list[str]


class MulticastReport(TypedDict):
    """The multicast subscriptions of the reachable peers, including this one.

    ``routers`` have a multicast router or querier, and so subscribe to every group. The
    subscriptions of ``flooded`` are unknown, so they receive every group within the flood limit.
    """

    groups: list[MulticastGroup]
    routers: list[MulticastPeer]
    flooded: list[MulticastPeer]


class FastPathReport(TypedDict):
    """The status of the kernel fast path (``--fastpath``).

    ``driver`` is empty if there is none. ``in_kernel`` is false if the switch forwards in user
    space, which is slower than the node. ``reason`` explains why it is not forwarding. ``port`` is
    the VXLAN UDP port. ``flows`` is the number of known MAC addresses. ``refused`` is the last
    sender whose tunnel packets were rejected, or empty if there was none or it is unknown.
    ``skipped`` names the driver that ``--fastpath auto`` would have preferred, and why it failed.
    It also says why ESP over IPv6 is not used.
    """

    driver: str
    in_kernel: bool
    reason: str
    refused: str
    skipped: NotRequired[str]
    port: int
    flows: int
    counters: dict[str, int]


class RouteNote(TypedDict):
    """A note on this host's routes to the peers in ``network``; ``is_wrong`` requires action."""

    network: str
    text: str
    is_wrong: bool


class MembershipReport(TypedDict):
    """A summary of the roster. ``locked`` is true if this host enforces it, and has a ``role``.

    ``members`` counts the members that are not ``admins``, and ``invitations`` the open ones.
    """

    locked: bool
    role: Role | None
    admins: int
    members: int
    invitations: int
    evicted: int


class Report(TypedDict):
    """A node's full status report.

    ``open`` means that no password is set, so anyone may join. ``secrets`` is the number of
    accepted passwords and keys. ``addresses`` are the advertised underlay addresses.
    ``overlay_addresses`` are the host's addresses on ``interface``, the TAP device or its bridge.
    ``membership`` is present if the mesh has an owner.

    Only a node, not an embedded `Mesh`, provides ``overlay_networks`` (the overlay addresses with
    prefix lengths), ``warnings`` (suspicious settings) and ``route_notes`` (underlay destinations
    that are routed into the overlay). Only its local API provides ``secret_sources``, which names
    the source of each accepted password and key, starting with the offered one.
    """

    ready: bool
    name: str
    nickname: str
    network: str
    version: str
    troubles: NotRequired[list[TroubleReport]]
    open: bool
    secrets: int
    secret_sources: NotRequired[list[str]]
    membership: NotRequired[MembershipReport]
    listen: str
    addresses: list[str]
    tap: str
    interface: str
    overlay_addresses: list[str]
    overlay_networks: NotRequired[list[str]]
    warnings: NotRequired[list[str]]
    route_notes: NotRequired[list[RouteNote]]
    mtu: int
    peers: list[PeerReport]
    connections: list[ConnectionReport]
    routes: list[RouteReport]
    channels: list[ChannelReport]
    control: ControlReport
    data_path: DataPathReport
    fastpath: FastPathReport


class Pong(TypedDict):
    """The result of one ping to a peer over the mesh. ``rtt_ms`` is null if it timed out."""

    seq: int
    rtt_ms: float | None


class RemovedReport(TypedDict):
    """One peer that `rmpeer` removed, and the number of its replicated ``entries`` deleted.

    ``is_member`` is true if the peer is still a member of a locked mesh, and so may return.
    """

    name: str
    nickname: str
    entries: int
    is_member: NotRequired[bool]


class ResetReport(TypedDict):
    """The result of `reset`: the node has left the mesh, and now stops and deletes ``state_dir``.

    ``devices`` lists network devices that are deleted although others are still attached to them.
    """

    name: str
    state_dir: str
    devices: NotRequired[list[str]]


class MemberReport(TypedDict):
    """A member of a locked mesh, with the ``nickname`` that its admission has bound.

    ``state`` is ``gone`` for a member without a peer record. ``admitted_by`` is the name of the
    admitting admin, and ``invitation`` an invitation's ID; either may be empty.
    """

    name: str
    nickname: str
    role: Literal["admin", "member"]
    state: Literal["self", "reachable", "unreachable", "gone"]
    admitted_by: str
    invitation: str
    ephemeral: bool


class InvitationReport(TypedDict):
    """An open invitation. ``expires_at`` (a Unix time) and ``uses`` are null if unlimited."""

    id: str
    issuer: str
    expires_at: int | None
    uses: int | None
    used: int
    ephemeral: bool


class MembersReport(TypedDict):
    """The roster. ``owner`` is empty without one; ``locked`` is true if this host enforces it.

    ``role`` is this host's: ``none`` if it has not been admitted. ``evicted`` counts hosts.
    ``ephemeral`` is true if the admins evict this host once it is gone.
    """

    owner: str
    locked: bool
    role: Role
    members: list[MemberReport]
    invitations: list[InvitationReport]
    evicted: int
    ephemeral: bool


class HostReport(TypedDict):
    """A host that a membership command concerns. ``reason`` says what is wrong with it, if any."""

    name: str
    nickname: str
    reason: str


class LockReport(TypedDict):
    """The result of `Mesh.lock`: the ``admitted`` peers, and those that have not confirmed it."""

    owner: str
    recovery_key: str
    admitted: list[HostReport]
    unconfirmed: list[HostReport]


class EvictionReport(TypedDict):
    """The result of `Mesh.evict`.

    ``invitations`` are the IDs that it closed. ``kept`` are the members that stay, although an
    evicted host or a closed invitation admitted them. ``unconfirmed`` may not have heard of it.
    """

    evicted: list[HostReport]
    invitations: list[str]
    kept: list[HostReport]
    unconfirmed: list[HostReport]


class Reloaded(TypedDict):
    """The result of a settings reload. ``unchanged`` lists changed options that need a restart.

    ``warnings`` concern the settings now in effect, such as an open network.
    """

    unchanged: list[str]
    warnings: list[str]


class AppliedChange(TypedDict):
    """What a write does to one declared object, such as a route."""

    name: str
    action: Literal["added", "changed", "unchanged"]


def describe_role(role: Role) -> str:
    """Return a role as the complement of "this host is"."""
    return {"admin": "an admin", "member": "a member", "none": "not admitted"}.get(role, role)


def describe_membership(part: MembershipReport) -> str:
    """Summarise the lock, this host's role and the roster's counts in one line."""
    if part["role"] is None:
        return "not locked yet; this host has the owner, and is prepared for `meshnet lock`"
    counts = f"admins {part['admins']}, other members {part['members']}, "
    counts += f"open invitations {part['invitations']}, evicted {part['evicted']}"
    return f"locked; this host is {describe_role(part['role'])}; {counts}"


def span(seconds: float) -> str:
    """Format a duration in the largest unit that fits.

    >>> span(3 * 86400 + 5)
    '3 d'
    """
    for unit, unit_s in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= unit_s:
            return f"{seconds // unit_s:.0f} {unit}"
    return f"{seconds:.0f} s"
