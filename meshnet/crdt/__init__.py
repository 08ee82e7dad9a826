"""Delta-state CRDTs: replicas that merge the same deltas converge, in any order.

`Mesh.channel` replicates these types, but they need no network. A mutator only returns a delta,
which `apply` merges into a replica. docs/internals/wire.md section 6.9 specifies their encoding.

    from meshnet import PeerName
    from meshnet.crdt import Origin, OrSet

    alice = Origin(PeerName(bytes(16)), 1)  # the writer, and the incarnation of its state
    here, there = OrSet(), OrSet()
    delta = here.add(alice, "apple")
    here.apply(delta)
    there.apply(delta)
    assert "apple" in there and here == there
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet._util.exports import export_lazily

if TYPE_CHECKING:
    from meshnet.crdt.base import CounterExhausted as CounterExhausted
    from meshnet.crdt.base import ElementChange as ElementChange
    from meshnet.crdt.base import KeyChange as KeyChange
    from meshnet.crdt.base import KeyedLattice as KeyedLattice
    from meshnet.crdt.base import Lattice as Lattice
    from meshnet.crdt.base import ValueChange as ValueChange
    from meshnet.crdt.batch import Batch as Batch
    from meshnet.crdt.counter import Counter as Counter
    from meshnet.crdt.dots import Origin as Origin
    from meshnet.crdt.lww import LwwMap as LwwMap
    from meshnet.crdt.lww import LwwRegister as LwwRegister
    from meshnet.crdt.orset import OrMap as OrMap
    from meshnet.crdt.orset import OrSet as OrSet
    from meshnet.wire.cursor import MalformedError as MalformedError
else:
    __getattr__, __dir__ = export_lazily(
        __name__,
        {
            "meshnet.crdt.base": [
                "CounterExhausted",
                "ElementChange",
                "KeyChange",
                "KeyedLattice",
                "Lattice",
                "ValueChange",
            ],
            "meshnet.crdt.batch": ["Batch"],
            "meshnet.crdt.counter": ["Counter"],
            "meshnet.crdt.dots": ["Origin"],
            "meshnet.crdt.lww": ["LwwMap", "LwwRegister"],
            "meshnet.crdt.orset": ["OrMap", "OrSet"],
            "meshnet.wire.cursor": ["MalformedError"],
        },
    )

__all__ = [
    "Batch",
    "Counter",
    "CounterExhausted",
    "ElementChange",
    "KeyChange",
    "KeyedLattice",
    "Lattice",
    "LwwMap",
    "LwwRegister",
    "MalformedError",
    "OrMap",
    "OrSet",
    "Origin",
    "ValueChange",
]
