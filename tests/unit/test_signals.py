"""A signal calls its subscribers for as long as their subscriptions last."""

from contextlib import ExitStack

import pytest

from meshnet._util.signals import Signal


def test_subscribers_are_called_in_order_until_their_contexts_exit():
    signal, calls = Signal(), []
    with signal.subscribe(lambda value: calls.append(("first", value))):
        with signal.subscribe(lambda value: calls.append(("second", value))):
            signal.emit(1)
        signal.emit(2)
    signal.emit(3)
    assert calls == [("first", 1), ("second", 1), ("first", 2)]


def test_an_exception_ends_the_subscription():
    signal = Signal()
    with pytest.raises(KeyError), signal.subscribe(print):
        raise KeyError
    assert list(signal) == []


def test_a_subscriber_that_unsubscribes_itself_does_not_hide_the_next():
    signal, calls, stack = Signal(), [], ExitStack()
    stack.enter_context(signal.subscribe(stack.close))
    with signal.subscribe(lambda: calls.append("next")):
        signal.emit()
    assert calls == ["next"]


def test_callbacks_that_are_appended_to_an_exposed_list_are_called():
    exposed, calls = [], []
    signal = Signal(exposed)
    exposed.append(calls.append)
    signal.emit(1)
    assert calls == [1]
