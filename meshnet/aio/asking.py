"""The import path of the RPC types in release 3f6db9c. New code uses `meshnet.types`."""

from meshnet.aio.rpc import Answer, Handler, Question
from meshnet.aio.rpc import Chunks as Parts

__all__ = ["Answer", "Handler", "Parts", "Question"]
