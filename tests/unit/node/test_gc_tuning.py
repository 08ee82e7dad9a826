"""The garbage collector skips long-lived objects, and still frees short-lived cycles."""

import asyncio
import gc
import weakref
from collections.abc import Iterator

import pytest

from meshnet.node import gc_tuning
from meshnet.node.gc_tuning import THRESHOLDS, collect_if_small, tune_gc


class Cycle:
    """An object that refers only to itself."""

    def __init__(self) -> None:
        self.itself = self


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    event_loop = asyncio.new_event_loop()
    yield event_loop
    event_loop.close()


def test_large_state_triggers_no_full_collection(loop: asyncio.AbstractEventLoop) -> None:
    full: list[int] = []

    def watch(phase: str, info: dict[str, int]) -> None:
        if phase == "start" and info["generation"] == 2:
            full.append(1)

    before = gc.get_threshold()
    with tune_gc(loop):
        gc.callbacks.append(watch)
        state = [[number] for number in range(300_000)]
        assert gc.get_freeze_count() > 250_000
        assert gc.get_count()[2] < 10
        gc.callbacks.remove(watch)
    assert len(state) == 300_000
    assert not full
    assert gc.get_threshold() == before
    assert gc.get_freeze_count() == 0


def test_short_lived_cycles_are_freed(loop: asyncio.AbstractEventLoop) -> None:
    with tune_gc(loop):
        dead = [weakref.ref(Cycle()) for _ in range(50_000)]
        assert sum(ref() is not None for ref in dead) <= 2 * THRESHOLDS[0] * THRESHOLDS[1]


def test_frozen_cycles_are_freed_only_while_the_heap_is_small(
    loop: asyncio.AbstractEventLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tune_gc(loop):
        old = Cycle()
        ref = weakref.ref(old)
        gc.freeze()
        del old
        monkeypatch.setattr(gc_tuning, "MAX_OBJECTS", 0)
        assert not collect_if_small()
        assert ref() is not None
        monkeypatch.setattr(gc_tuning, "MAX_OBJECTS", 10**9)
        assert collect_if_small()
        assert ref() is None
