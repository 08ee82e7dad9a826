"""Batches: several operations on one CRDT that form one delta."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Concatenate

from meshnet.crdt.base import Lattice, Operation, check_mutator
from meshnet.crdt.dots import Origin

# The writer's event loop is blocked while it applies a batch, and must not be taken for dead.
MAX_BATCH_OPERATIONS = 10_000


class Batch[LatticeT: Lattice[Any]]:
    """A mutator that runs several others in order. Each sees the effect of the earlier ones.

        batch = Batch()
        batch.add(OrMap.put, "web", b"10.32.0.7")
        batch.add(OrMap.remove, "old-web")
        await channel.update(batch)

    Readers see all of a batch or none. If one operation raises, the batch has no effect.
    """

    def __init__(self) -> None:
        self._operations: list[Operation] = []

    def __len__(self) -> int:
        return len(self._operations)

    def add[**P](
        self,
        mutator: Callable[Concatenate[LatticeT, Origin, P], LatticeT],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> None:
        """Append an operation, with the arguments of `Channel.update`."""
        self._operations.append((mutator, args, kwargs))

    def __call__(self, value: LatticeT, origin: Origin) -> LatticeT:
        """Return the delta of all operations. Raises ValueError for more than 10,000."""
        if len(self) > MAX_BATCH_OPERATIONS:
            raise ValueError(
                f"a batch of {len(self)} operations exceeds the limit of {MAX_BATCH_OPERATIONS}: "
                "split it into several batches"
            )
        for mutator in {operation[0] for operation in self._operations}:
            check_mutator(type(value), mutator, "the batch's CRDT")
        return value.combine(origin, self._operations)
