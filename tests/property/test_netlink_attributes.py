"""Selecting netlink attributes by a cached layout gives the values that were packed."""

from hypothesis import given
from hypothesis import strategies as st

from meshnet.linux.netlink import AttrSelector, pack_attr

# Few types and short values, so that different layouts often have the same size.
MESSAGES = st.lists(st.tuples(st.integers(1, 3), st.binary(max_size=9)), max_size=4)


@given(st.lists(MESSAGES, max_size=30))
def test_selection_is_independent_of_earlier_messages(messages):
    selector = AttrSelector(1, 3)
    for attributes in messages * 2:
        data = b"".join(pack_attr(kind, value) for kind, value in attributes)
        assert selector.select(data) == {kind: value for kind, value in attributes if kind != 2}
