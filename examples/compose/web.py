"""The shop's web server: counts visits in the database, and caches which replica served last."""

import json
import os
import signal
import socket
import sys
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

DATABASE = os.environ["DB_HOST"], int(os.environ["DB_PORT"])
CACHE = os.environ["CACHE_HOST"], int(os.environ["CACHE_PORT"])


def call(server: tuple[str, int], request: str) -> str:
    """Send a request to Redis or memcached, and return the first line of the response."""
    with socket.create_connection(server, timeout=30) as connection:
        connection.sendall(f"{request}\r\n".encode())
        with connection.makefile() as response:
            return response.readline().strip()


class Handler(BaseHTTPRequestHandler):
    """Serves the health check at /health, and the visit counter at any other path."""

    def do_GET(self) -> None:
        """Respond with the name of this replica and the number of visits."""
        if self.path == "/health":
            self._respond(HTTPStatus.OK, {})
            return
        replica = socket.gethostname()
        try:
            call(CACHE, f"set last 0 60 {len(replica)}\r\n{replica}")
            visits = int(call(DATABASE, "INCR visits").removeprefix(":"))
        except (OSError, ValueError) as error:
            self._respond(HTTPStatus.SERVICE_UNAVAILABLE, {"replica": replica, "error": str(error)})
        else:
            self._respond(HTTPStatus.OK, {"replica": replica, "visits": visits})

    def _respond(self, status: HTTPStatus, body: dict[str, object]) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(f"{json.dumps(body)}\n".encode())


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # PID 1 has no default handler.
    with ThreadingHTTPServer(("", 8000), Handler) as http_server:
        http_server.daemon_threads = False  # Complete the open requests before exiting.
        http_server.serve_forever()
