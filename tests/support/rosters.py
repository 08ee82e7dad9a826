"""Sample roster records, and a scripted peer that dials an engine of a locked mesh."""

import functools
from collections.abc import Iterable

from meshnet.core.engine.engine import Engine
from meshnet.core.roster.gate import Outbox
from meshnet.core.roster.rules import Roster
from meshnet.errors import CloseCode
from meshnet.ids import PEER_NAME_BYTES, PeerName
from meshnet.wire.identity import Identity
from meshnet.wire.link import ROSTER
from meshnet.wire.messages import MessageType, parse_batch
from meshnet.wire.roster import (
    Admission,
    Body,
    Eviction,
    Invitation,
    Lock,
    Promotion,
    Record,
    parse_record,
    sign_record,
)
from meshnet.wire.roster_messages import (
    Join,
    RosterMessage,
    pack_join,
    parse_roster_message,
    sign_join,
)
from meshnet.wire.tokens import Token, derive_roster_psk
from support.link_pair import LinkEnd
from support.samples import ALICE, BOB, endpoint, identity, link_config
from support.scripted_peer import NOW, ScriptedPeer, create_engine

RECOVERY_KEY, INVITATION_KEY = identity(9001), identity(9002)
OWNER = RECOVERY_KEY.public_key
TOKEN = Token(OWNER, (9002).to_bytes(32, "big"))
ROSTER_PSK = derive_roster_psk(OWNER)


@functools.lru_cache(maxsize=1 << 14)
def sign(signer: Identity, body: Body) -> Record:
    return sign_record(signer, OWNER, body)


def promote(host: PeerName, nickname: str = "") -> Record:
    return sign(RECOVERY_KEY, Promotion(host, nickname))


def admit(admin: Identity, host: PeerName, nickname: str = "", invitation: bytes = b"") -> Record:
    return sign(admin, Admission(host, nickname, invitation, admin.name))


def admit_absent(admin: Identity, count: int, invitation: bytes = b"") -> list[Record]:
    """Return the admissions of ``count`` hosts that do not exist."""
    return [admit(admin, build_name(n), f"absent{n}", invitation) for n in range(count)]


def build_name(number: int) -> PeerName:
    return PeerName(number.to_bytes(PEER_NAME_BYTES, "big"))


def evict(signer: Identity, host: PeerName, *, size_bytes: int = 0) -> Record:
    """Return an eviction whose keep list of unknown records has ``size_bytes``."""
    keep = frozenset(number.to_bytes(32, "big") for number in range(size_bytes // 32))
    return sign(signer, Eviction(frozenset({host}), keep=keep))


LOCK = sign(RECOVERY_KEY, Lock())
INVITATION = sign(ALICE, Invitation(INVITATION_KEY.public_key))
BASE = (promote(ALICE.name, "alice"), admit(ALICE, BOB.name, "bob"), INVITATION, LOCK)
"""The roster of a mesh with the admin Alice, the member Bob and an unlimited invitation."""


def build_roster(records: Iterable[Record], our_name: PeerName = ALICE.name) -> Roster:
    roster = Roster(OWNER, our_name)
    roster.merge(records)
    return roster


def create_locked_engine(
    records: Iterable[Record] = BASE, who: Identity = ALICE, join: Join | None = None
) -> Engine:
    engine = create_engine(who)
    engine.use_roster(build_roster(records, who.name), NOW, join)
    return engine


class RosterPeer(ScriptedPeer):
    """A scripted peer that knows the owner. Peers with the same ``others`` share one engine."""

    def __init__(
        self, engine: Engine, who: Identity, others: dict | None = None, source: int | None = None
    ) -> None:
        link = len(others or ()) + 1
        super().__init__(engine, who, at=endpoint(source or link + 1), link=link)
        if others is not None:
            self._peers = others
            others[link] = self
        config = link_config(who, psk=ROSTER_PSK, life=link).replaced(capabilities=ROSTER)
        self.end = LinkEnd.dialler(config, seed=link)

    def queue(self, kind: RosterMessage, body: bytes = b"") -> None:
        """Encrypt a message, which the engine receives in one chunk with the next one sent."""
        self.end.protocol.send_record(bytes((MessageType.ROSTER, kind)) + body)

    def send(self, kind: RosterMessage, body: bytes = b"") -> None:
        if self.established():
            self.queue(kind, body)
            self.pump()

    def send_records(self, records: Iterable[Record]) -> None:
        outbox = Outbox(RECOVERY_KEY.name)
        outbox.add(records)
        while outbox:
            self.send(*outbox.pop())

    def send_digest(self) -> RosterPeer:
        """Send a digest that differs from the engine's."""
        self.send(RosterMessage.DIGEST, bytes(32))
        return self

    def send_credential(self, *records: Record) -> RosterPeer:
        self.send_digest()
        self.send_records(records)
        self.send(RosterMessage.CREDENTIAL_END)
        self.wait(0.0)
        return self

    def send_join(self, token: Token = TOKEN, nickname: str = "new") -> RosterPeer:
        self.send(RosterMessage.JOIN, pack_join(sign_join(token, self.who.name, nickname)))
        return self

    def accept_roster(self) -> RosterPeer:
        """Request all records, and accept the link."""
        self.send(RosterMessage.LAST_IDS)
        self.wait(0.0)
        self.send(RosterMessage.ACCEPT)
        return self

    @property
    def roster_messages(self) -> list[tuple[RosterMessage, bytes]]:
        return [parse_roster_message(each) for each in self.messages(MessageType.ROSTER)]

    @property
    def records(self) -> set[Record]:
        """The complete records that the engine has sent."""
        encoded, partial = [], b""
        for kind, body in self.roster_messages:
            if kind is RosterMessage.RECORDS:
                encoded += parse_batch(body)
            elif kind is RosterMessage.PART:
                partial += body
            elif kind is RosterMessage.LAST_PART:
                encoded, partial = [*encoded, partial + body], b""
        return {parse_record(raw, OWNER) for raw in encoded}

    @property
    def close_code(self) -> CloseCode | None:
        return self.end.close_code
