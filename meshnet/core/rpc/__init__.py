"""Request/response between peers, with streaming and flow control."""

from meshnet.core.datapath.messaging import BULK_TOPIC

TOPIC = BULK_TOPIC
"""The message topic of all RPC traffic, whatever the request's own topic (wire.md section 5.14)."""
