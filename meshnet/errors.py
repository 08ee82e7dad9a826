"""Exceptions, link close codes and drop reasons.

Malformed input is handled according to its transport:

- On a link (TCP), it raises `RemoteProtocolError`, which closes only that link.
- In a UDP datagram, which anyone can send, it never raises. The datagram is dropped and counted
  under a `DropReason`.
"""

from __future__ import annotations

import enum

MAX_MESSAGE_CHARACTERS = 1000
"""The length beyond which the middle of an error message is elided."""
# Longer than a path or a host name in ordinary use.
_MAX_WORD_CHARACTERS = 260


class MeshError(Exception):
    """The base class of all errors that meshnet raises deliberately; any other is a bug."""

    def __str__(self) -> str:
        from meshnet._util.option_names import adapt_options

        return adapt_options(super().__str__())


def sole(error: BaseException) -> BaseException:
    """Unwrap an exception group (`asyncio.TaskGroup`) that holds exactly one exception."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def reason_of(error: BaseException) -> str:
    """Format an exception's message, prefixed with its type unless it is a `MeshError`."""
    error = sole(error)
    return str(error) if isinstance(error, MeshError) else f"{type(error).__name__}: {error}"


def shorten(message: str) -> str:
    """Elide over-long input that an error message quotes, keeping the remedy at its end."""
    words = (_elide(word, _MAX_WORD_CHARACTERS, 80) for word in message.split(" "))
    return _elide(" ".join(words), MAX_MESSAGE_CHARACTERS, MAX_MESSAGE_CHARACTERS // 2)


def _elide(text: str, limit: int, kept: int) -> str:
    return text if len(text) <= limit else f"{text[: kept // 2]}…{text[-kept // 2 :]}"


class ConfigError(MeshError):
    """A setting or argument is invalid. The message is one line that says what to change."""

    def __init__(self, text: str) -> None:
        # The message may quote a value that contains line breaks.
        super().__init__(shorten(text.replace("\n", "\\n").replace("\r", "\\r")))


class PolicyError(ConfigError):
    """A request about network policies was refused, and nothing was changed.

    ``code`` is ``invalid_policy``, ``host_too_old``, ``not_synced``, ``not_found`` or
    ``bad_request``. ``line`` is the number of the faulty line of a policy file, or 0.
    """

    def __init__(self, text: str, code: str = "bad_request", line: int = 0) -> None:
        super().__init__(text)
        self.code = code
        self.line = line


class MembershipError(ConfigError):
    """A request about a locked mesh was refused, and nothing was changed.

    ``code`` is ``not_locked``, ``already_locked``, ``not_admin``, ``unknown_member``,
    ``needs_recovery_key``, ``wrong_recovery_key``, ``unprepared``, ``not_synced``, ``roster_full``
    or ``bad_request``.
    """

    def __init__(self, text: str, code: str = "bad_request") -> None:
        super().__init__(text)
        self.code = code


class LocalProtocolError(MeshError):
    """The caller misused the API, such as by using a closed link or sending an oversized record."""


class RemoteProtocolError(MeshError):
    """The remote peer violated the protocol. Its link is closed with the close code ``code``."""

    def __init__(self, reason: str, code: CloseCode | None = None) -> None:
        super().__init__(reason)
        self.code = CloseCode.PROTOCOL_ERROR if code is None else code


class AuthenticationError(MeshError):
    """An authentication tag, signature or key exchange failed to verify. No state was changed."""


class StateError(MeshError):
    """The state directory cannot be read, written or locked."""


class TapError(MeshError):
    """The TAP device, its bridge or its addresses cannot be configured."""


class FastPathError(MeshError):
    """The kernel fast path cannot be set up, or has failed."""


class ListenError(MeshError):
    """The listening address cannot be bound: it is in use, not local, or privileged."""


class JoinError(MeshError):
    """A program cannot join the overlay, or is no longer on it (`meshnet.join`)."""


class PlatformError(MeshError, ImportError):
    """The feature needs Linux. Packages such as `meshnet.tap` raise this when they are imported."""


class DeliveryError(MeshError):
    """A message or request to another peer was not delivered, or was not answered in time.

    ``code`` is one of the following, or else empty:

    - `NO_HANDLER`: the topic has no reader or handler. Nothing has run, so a retry is safe.
    - `PEER_GONE`: the peer has stopped or is unreachable. Its handler may have run.
    - `OVERLOADED`: the call timed out after a concurrency limit or a slow reader had delayed it.
    - `NOT_SYNCED`: a write needs the mesh's state, and no peer has sent it.
    - `NOT_REPLICATED`: a peer without state has stopped, and no other has its writes to a map.
    """

    NO_HANDLER = "no_handler"
    NOT_REPLICATED = "not_replicated"
    NOT_SYNCED = "not_synced"
    OVERLOADED = "overloaded"
    PEER_GONE = "peer_gone"
    NOBODY = "nobody there"
    """The marker by which the text of an undelivered message reports `NO_HANDLER`."""

    def __init__(self, *args: object, code: str = "") -> None:
        super().__init__(*args)
        self.code = code

    def __str__(self) -> str:
        """Return the text unchanged, because it may be that of an application's handler."""
        return Exception.__str__(self)

    @classmethod
    def from_reason(cls, reason: str) -> DeliveryError:
        """Build a message delivery error from the reason why the message was not acknowledged."""
        return cls(reason, code=cls.NO_HANDLER if cls.NOBODY in reason else "")


class ApiError(MeshError):
    """A node's local API is unreachable, or rejected the request.

    ``code`` is the machine-readable cause, such as ``unknown_peer`` or ``no_node``; see
    docs/reference/http-api.md.
    """

    def __init__(self, text: str, code: str = "") -> None:
        super().__init__(shorten(text))
        self.code = code

    def __str__(self) -> str:
        return Exception.__str__(self)  # The options in the message are those of the node.


class CloseCode(enum.IntEnum):
    """The reason for closing a link, as sent to the remote peer (wire.md section 3.3).

    Before the handshake completes, it is sent in plaintext and reported as unauthenticated.
    """

    OTHER_NETWORK = 1
    OTHER_VERSION = 2
    WRONG_PASSWORD = 3
    BAD_IDENTITY = 4
    SELF = 5
    SAME_IDENTITY = 6
    DUPLICATE_LINK = 7
    PROTOCOL_ERROR = 8
    TIMEOUT = 9
    SHUTDOWN = 10
    TOO_MANY_LINKS = 11
    UNNEEDED_LINK = 12
    NOT_A_MEMBER = 13
    JOIN_DEFERRED = 14

    @property
    def text(self) -> str:
        """A one-line, human-readable description of the reason code for closing a link."""
        return _CLOSE_TEXTS[self]


_CLOSE_TEXTS = {
    CloseCode.OTHER_NETWORK: "other network (compare --network on both ends)",
    CloseCode.OTHER_VERSION: "other version (no common protocol version; upgrade the older end)",
    CloseCode.WRONG_PASSWORD: "wrong password (compare passwords and key files on both ends)",
    CloseCode.BAD_IDENTITY: "bad identity (the claimed key does not match the handshake)",
    CloseCode.SELF: "own address (this target is the peer itself)",
    CloseCode.SAME_IDENTITY: "same identity on two hosts (was the state directory copied?)",
    CloseCode.DUPLICATE_LINK: "duplicate link (the pair already has one)",
    CloseCode.PROTOCOL_ERROR: "protocol error",
    CloseCode.TIMEOUT: "timeout (nothing received in time)",
    CloseCode.SHUTDOWN: "peer is shutting down",
    CloseCode.TOO_MANY_LINKS: "too many links (the refusing end has reached its --conn-limit)",
    CloseCode.UNNEEDED_LINK: "link not needed (neither end requires it; see --degree)",
    CloseCode.NOT_A_MEMBER: "not a member (one end is not admitted to the locked mesh)",
    CloseCode.JOIN_DEFERRED: "join deferred (no admin has redeemed the token yet)",
}

NO_PASSWORD_TEXT = "wrong password (this node has none: set --password-file or --key-file)"
"""The description of `CloseCode.WRONG_PASSWORD` on a node that has no password."""


class DropReason(enum.Enum):
    """The reason why a datagram, frame, connection or replicated entry was dropped.

    Each value names a counter in `meshnet report` and in the metrics.
    """

    # Datagrams from the underlay.
    TRUNCATED = "truncated"
    UNKNOWN_TYPE = "unknown_type"
    UNKNOWN_SESSION = "unknown_session"
    BAD_TAG = "bad_tag"
    REPLAYED = "replayed"
    UNTRUSTED = "untrusted"
    EXPIRED_KEY = "expired_key"
    MALFORMED_PART = "malformed_part"
    BAD_MAC = "bad_mac"
    COOKIE_REQUIRED = "cookie_required"
    HANDSHAKE_RATE = "handshake_rate"
    DIRECT_REFUSED = "direct_refused"
    BAD_HANDSHAKE = "bad_handshake"
    UNKNOWN_PEER = "unknown_peer"
    OLD_STAMP = "old_stamp"
    # Frames.
    RUNT_FRAME = "runt_frame"
    OVERSIZED_FRAME = "oversized_frame"
    SENDER_TOLD = "sender_told"
    BAD_SOURCE = "bad_source"
    NO_SESSION = "no_session"
    STORM = "storm"
    INCOMPLETE = "incomplete"
    HOLD_LIMIT = "hold_limit"
    SOURCE_GUARD = "source_guard"
    # Relaying.
    NO_ROUTE = "no_route"
    HOP_LIMIT = "hop_limit"
    RELAY_RATE = "relay_rate"
    CHECK_RATE = "check_rate"
    TUNNEL_CONGESTED = "tunnel_congested"
    # Broadcasts, which need no session with their origin.
    NO_SENDER_KEY = "no_sender_key"
    BAD_SENDER_KEY = "bad_sender_key"
    KEY_RATE = "key_rate"
    # Links.
    LINK_LIMIT = "link_limit"
    # The driver.
    UNDERLAY_SEND_FAILED = "underlay_send_failed"
    TAP_WRITE_FAILED = "tap_write_failed"
    # Kernel queue overflows.
    RECEIVE_BUFFER_FULL = "receive_buffer_full"
    TAP_QUEUE_FULL = "tap_queue_full"
    # Channel data, attributed to its writer rather than to the link that delivered it.
    BAD_FRAGMENT = "bad_fragment"
    BAD_ENTRY = "bad_entry"
    STATE_FULL = "state_full"
    NOT_GONE = "not_gone"
