"""Any text is at most one of a token, an owner and a recovery key, and no error quotes it."""

from collections.abc import Iterator

from meshnet.wire import tokens
from support.rosters import OWNER, ROSTER_PSK, TOKEN

COVERS = ("meshnet.wire.tokens",)

_SEED = bytes(range(32))
_TEXTS = (
    tokens.format_token(TOKEN),
    tokens.format_owner(OWNER),
    tokens.format_recovery_key(_SEED),
)
_PARSERS = (tokens.parse_token, tokens.parse_owner, tokens.parse_recovery_key)


def check(data: bytes) -> None:
    text, parsed = data.decode(errors="surrogateescape"), {}
    for parse in _PARSERS:
        try:
            parsed[parse] = parse(text)
        except ValueError as error:
            assert "\n" not in str(error)
            assert not any(each[-40:-30] in str(error) for each in _TEXTS)
    assert len(parsed) <= 1
    compact = "".join(text.lower().split())
    if token := parsed.get(tokens.parse_token):
        assert tokens.is_token(text)
        assert tokens.format_token(token) in compact
    if owner := parsed.get(tokens.parse_owner):
        assert tokens.format_owner(owner) in compact
        assert (tokens.derive_roster_psk(owner) == ROSTER_PSK) == (owner == OWNER)
    if compact == _TEXTS[2]:
        assert tokens.format_recovery_key(_SEED) == compact
        assert tokens.parse_recovery_key in parsed


def seeds() -> Iterator[bytes]:
    for text in _TEXTS:
        wrapped = f"\ufeff {text[:40]}\r\n{text[40:].upper()}\n"
        yield from (each.encode() for each in (text, wrapped, text[:-1], text + "a", text + "é"))
    yield f"echo {_TEXTS[0]} | meshnet install 192.0.2.1".encode()
    yield b"a password"
