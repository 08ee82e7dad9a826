"""The import path of the RPC types in release 0.1. New code uses `meshnet.types`."""

from meshnet.aio.rpc import Answer, Handler, Question
from meshnet.aio.rpc import Chunks as Parts

__all__ = ["Answer", "Handler", "Parts", "Question"]
