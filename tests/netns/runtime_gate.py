"""A proxy for a runtime's API socket that holds requests, as a busy or starting runtime does."""

import contextlib
import re
import select
import socket
import socketserver
import threading

INSPECTS, ALL_REQUESTS = rb"GET /containers/\w+/json", rb"GET"


class RuntimeGate(socketserver.ThreadingUnixStreamServer):
    """Forwards the connections to ``path`` to the socket ``upstream`` (context manager)."""

    daemon_threads = True

    def __init__(self, path, upstream):
        super().__init__(str(path), socketserver.BaseRequestHandler)
        self._upstream = upstream
        self._held = None, threading.Event()
        threading.Thread(target=self.serve_forever, args=(0.05,)).start()

    def __exit__(self, *details):
        self.shutdown()
        super().__exit__(*details)

    @contextlib.contextmanager
    def hold(self, pattern):
        """Delay the requests that match ``pattern`` until the block exits."""
        self._held = _, released = pattern, threading.Event()
        try:
            yield
        finally:
            released.set()

    def finish_request(self, client, _address):
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as upstream:
            data, (pattern, released) = client.recv(65536), self._held
            if pattern is not None and re.match(pattern, data):
                released.wait()
            upstream.connect(self._upstream)
            receiver = upstream
            while data:
                receiver.sendall(data)
                sender = select.select([client, upstream], [], [])[0][0]
                data, receiver = sender.recv(65536), client if sender is upstream else upstream
