"""A custom CRDT: a grow-only set of words.

Each entry is self-contained, so a channel may deliver entries late, reordered or duplicated.
`meshnet.testing` checks the CRDT laws, and then two peers share a channel of this type.
"""

import asyncio

from meshnet import Mesh, MeshConfig
from meshnet.crdt import Lattice, MalformedError, Origin
from meshnet.ids import PeerName
from meshnet.testing import check_fragment_laws, check_lattice_laws


class Words(Lattice[str]):
    name = "words"

    def __init__(self, *words: str) -> None:
        self.words = set(words)

    def add(self, _origin: Origin, word: str) -> Words:
        if not 0 < len(word.encode()) <= 255:
            raise ValueError(f"{word!r}: expected 1 to 255 bytes")
        return Words(word)

    def apply(self, delta: Words) -> list[str]:
        new = sorted(delta.words - self.words)
        self.words.update(new)
        return new

    def changes_since(self, before: Words) -> list[str]:
        return sorted(self.words - before.words)

    def copy(self) -> Words:
        return Words(*self.words)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Words) and self.words == other.words

    # The writer is irrelevant: each peer publishes every word that it has added.
    def to_entries(self, writer: PeerName, about: Words | None = None) -> dict[bytes, bytes]:  # noqa: ARG002
        return {word.encode(): b"" for word in self.words}

    def join_entry(self, writer: PeerName, key: bytes, value: bytes | None) -> None:  # noqa: ARG002
        try:
            word = key.decode()
        except UnicodeDecodeError:
            raise MalformedError("a word must be valid UTF-8") from None
        if not 0 < len(key) <= 255 or value:
            raise MalformedError("an entry must be a word with an empty value")
        if value is not None:  # None means that the writer dropped the entry; the word stays.
            self.words.add(word)


async def main() -> None:
    one = Words("a", "b")
    other = Words("b", "c")
    check_lattice_laws([Words(), one, other])  # 1 to 4 states
    writer = PeerName(bytes(16))
    delta = Words().add(Origin(writer, 1), "d")
    # The writer's state, its next delta, the other peers' state, and entries to reject.
    check_fragment_laws(writer, one, delta, other, bad_entries=[(b"", b""), (b"a", b"x")])

    async with (
        asyncio.timeout(20.0),
        Mesh(MeshConfig(listen="127.0.0.1:0")) as a,
        Mesh(MeshConfig(listen="127.0.0.1:0", peers=[a.address])) as b,
    ):
        at_a, at_b = (mesh.channel("greetings", Words) for mesh in (a, b))
        changes = at_b.changes()
        await at_a.update(Words.add, "hello")
        print("the laws hold, and b has learned:", await anext(changes))


asyncio.run(main())
