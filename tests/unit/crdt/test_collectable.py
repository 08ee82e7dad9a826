"""Channels collect departed writers' fragments only for the types that declare it safe."""

import pytest

from meshnet.crdt import LwwMap, LwwRegister, OrMap, OrSet
from meshnet.crdt.base import is_collectable


@pytest.mark.parametrize("kind", [LwwMap, LwwRegister, OrMap, OrSet])
def test_a_subclass_of_a_collectable_type_is_not_collected(kind):
    class Extended(kind):
        pass

    assert is_collectable(kind)
    assert not is_collectable(Extended)
