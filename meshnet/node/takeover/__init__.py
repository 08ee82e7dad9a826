"""Replaces a running node with a successor that uses the same state directory (``--take-over``).

The two processes need a common network namespace and state directory, and nothing else. They
authenticate each other, and then exchange four messages (docs/internals/takeover.md):

1. The predecessor sends a greeting, with which the successor completes its preparation.
2. The successor requests the takeover, and the predecessor stops.
3. The predecessor hands over the state directory's lock, the TAP device and the fast path.
4. The successor confirms that it has started. Otherwise the predecessor removes the fast path.
"""
