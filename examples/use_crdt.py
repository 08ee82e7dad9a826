"""CRDTs without a network: deltas are created and merged manually.

Replicas that receive the same updates converge, regardless of order and duplicates.
"""

import os
import sys

from meshnet import PeerName
from meshnet.crdt import Counter, LwwMap, Origin, OrSet

# A write's origin: a peer name, and the incarnation of its persistent state.
ALICE, BOB = (Origin(PeerName(os.urandom(16)), 1) for _ in range(2))


def main() -> None:
    # A set. A mutator only returns a delta, which `apply` merges into the state.
    mine = OrSet()
    for fruit in ("apple", "pear"):
        mine.apply(mine.add(ALICE, fruit))
    theirs = mine.copy()

    # Alice removes the pear while Bob concurrently adds it again.
    mine.apply(mine.remove(ALICE, "pear"))
    theirs.apply(theirs.add(BOB, "pear"))
    both = mine.merge(theirs)
    print(f"Alice has {sorted(mine)}, Bob has {sorted(theirs)}, merged {sorted(both)}")
    if both != theirs.merge(mine) or both.merge(mine) != both:
        sys.exit("merging is not commutative and idempotent")
    if set(both) != {"apple", "pear"}:
        sys.exit("an add lost against a concurrent removal")

    # A counter: each origin has its own total, so duplicate deltas have no effect.
    ours = Counter()
    ours.apply(ours.add(ALICE, 3))
    delta = ours.add(BOB, 4)
    for _ in range(3):
        ours.apply(delta)
    print(f"3 plus 4, with the 4 delivered three times: {ours.value}")
    if ours.value != 7:
        sys.exit("a duplicate delta was counted twice")

    # A merged map. `to_entries` encodes only one writer's share, so serialise each writer's.
    names = LwwMap()
    names.apply(names.put(ALICE, "www", b"10.32.0.5"))
    names.apply(names.put(BOB, "db", b"10.32.0.6"))
    shares = {writer: names.to_entries(writer) for writer in (ALICE.peer, BOB.peer)}
    restored = LwwMap()
    for writer, entries in shares.items():
        restored.apply(LwwMap.from_entries(entries, writer))
        for key, value in entries.items():
            print(f"one entry: {key!r} -> {value!r}")
    if restored != names:
        sys.exit("the map did not survive serialisation")


main()
