"""Hypothesis strategies shared by the tests. Public ones are in `meshnet.testing.strategies`."""

from hypothesis import strategies as st

from meshnet.core.gossip.state.fragments import MAX_TYPE_NAME_BYTES
from meshnet.ids import ChannelId
from meshnet.testing.strategies import nicknames
from meshnet.wire.ciphers import CipherId

CIPHER_LISTS = st.lists(st.sampled_from(CipherId), unique=True).map(tuple)
U32 = st.integers(0, 2**32 - 1)
U64 = st.integers(0, 2**64 - 1)

CHANNELS = st.builds(
    ChannelId,
    nicknames(),
    nicknames().filter(lambda text: len(text.encode()) <= MAX_TYPE_NAME_BYTES),
)
PATHS = st.text("0123456789abcdef", max_size=64)
"""Paths of Merkle tree nodes."""
