"""Access to an engine's broadcaster, for tests that inspect or patch it."""

from meshnet.core.datapath.broadcast import TreeBroadcaster
from meshnet.core.engine.engine import Engine


def get_broadcaster(engine: Engine) -> TreeBroadcaster:
    return engine.parts.broadcast
