"""The wiki's API server. Each request increments a counter in PostgreSQL, Redis and etcd."""

import json
import os
import socket
import subprocess
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

TIMEOUT_S = 5


def run(*command):
    return subprocess.check_output(command, text=True, timeout=TIMEOUT_S).split()


def count_in_postgres():
    server = f"host={os.environ['DB_HOST']} port={os.environ['DB_PORT']} user=postgres"
    return int(run("psql", server, "-Atc", "insert into visits default values returning id")[0])


def count_in_redis():
    query = ("sentinel", "get-master-addr-by-name", "wiki")
    master, _ = run("redis-cli", "-h", "sentinel", "-p", "26379", *query)
    return int(run("redis-cli", "-h", master, "incr", "visits")[0])


def count_in_etcd():
    with urlopen("http://etcd:2379/v3/kv/put", b'{"key": "dmlzaXRz"}', TIMEOUT_S) as response:
        return int(json.load(response)["header"]["revision"])


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/metrics":
            self.respond(HTTPStatus.OK, "api_up 1\n")
            return
        counts, errors = [], []
        for count in (count_in_postgres, count_in_redis, count_in_etcd):
            try:
                counts.append(count())
            except (OSError, ValueError, subprocess.SubprocessError) as error:
                errors.append(f"{count.__name__}: {error}")
        body = json.dumps({"replica": socket.gethostname(), "counts": counts, "errors": errors})
        self.respond(HTTPStatus.SERVICE_UNAVAILABLE if errors else HTTPStatus.OK, body)

    def respond(self, status, body):
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.end_headers()
        self.wfile.write(body.encode())


if __name__ == "__main__":
    ThreadingHTTPServer(("", 8000), Handler).serve_forever()
