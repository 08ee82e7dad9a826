"""Entry point that the node runs for ``--view``: ``python -m ...view.server FD NAME...``.

FD is the listening socket, and each NAME is an allowed Host header.
"""

from __future__ import annotations

import os
import socket
import sys

from meshnet.client import Client
from meshnet.features.view.auth import TOKEN_VARIABLE
from meshnet.features.view.server.web import serve

if __name__ == "__main__":
    listener = socket.socket(fileno=int(sys.argv[1]))
    serve(listener, os.environ[TOKEN_VARIABLE], Client(), sys.argv[2:])
