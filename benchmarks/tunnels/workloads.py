"""Measures request/response workloads through a tunnel, with real clients and servers.

Each function measures for ``seconds`` and returns metrics under the names listed in `rows.py`.
"""

import contextlib
import csv
import re
import shutil
import statistics
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from meshnet.cli.lab.hosts import LabError
from tunnels.commands import GRACE_PERIOD_S, CpuMeter, run_client, run_in_background, run_server
from tunnels.programs import run_program
from tunnels.site import Host, Site
from tunnels.traffic import Metrics

_HTTP_PORT, _REDIS_PORT, _POSTGRES_PORT = 8080, 6379, 5432
_NGINX_CONFIGURATION = """
daemon off; master_process off; user root; pid {home}/nginx.pid; error_log stderr;
events {{ worker_connections 1024; }}
http {{
  access_log off; keepalive_requests 100000000; keepalive_timeout 900; open_file_cache max=8;
  client_body_temp_path {home}; proxy_temp_path {home}; fastcgi_temp_path {home};
  uwsgi_temp_path {home}; scgi_temp_path {home};
  server {{ listen {endpoint} backlog=1024; root {home}/www; }}
}}
"""
_MS_PER_UNIT = {"us": 1e-3, "ms": 1.0, "s": 1e3}
_REDIS_VALUE_BYTES = 100
_POSTGRES_CLIENTS = 8
_NOBODY = 65534
# PostgreSQL refuses to run as root. The capability lets it traverse the private directories above
# its data and its unpacked programs, and the secure bit makes access(2) honour the capability.
_AS_NOBODY = (
    *("setpriv", f"--reuid={_NOBODY}", f"--regid={_NOBODY}", "--clear-groups", "--pdeathsig=KILL"),
    *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"),
    "--securebits=+no_setuid_fixup",
)
# The namespaces take the backends and the System V shared memory with them, even after kill -9.
_ISOLATED = ("unshare", "--ipc", "--pid", "--fork", "--kill-child")


class WrkSummary(NamedTuple):
    requests: int
    per_s: float
    p50_ms: float
    p99_ms: float
    errors: int
    """The number of socket errors and timeouts, which the percentiles do not include."""


def parse_wrk(output: str) -> WrkSummary:
    """Parse the output of `wrk --latency`. Raises LabError unless the server served the page."""
    requests = re.search(r"(\d+) requests in", output)
    per_s = re.search(r"Requests/sec:\s+([\d.]+)", output)
    if requests is None or per_s is None:
        raise LabError(f"wrk: {(output.splitlines() or ['no output'])[-1]}")
    if not int(requests[1]):
        raise LabError("wrk: no response was received")
    if "Non-2xx" in output:
        raise LabError("wrk: the server responded with an error status")
    p50_ms, p99_ms = (
        float(value) * _MS_PER_UNIT[unit]
        for value, unit in re.findall(r"^\s+(?:50|99)%\s+([\d.]+)(\w+)", output, re.MULTILINE)
    )
    errors = sum(map(int, re.findall(r"(?:connect|read|write|timeout) (\d+)", output)))
    return WrkSummary(int(requests[1]), float(per_s[1]), p50_ms, p99_ms, errors)


def measure_http(
    site: Site, seconds: int, size_bytes: int, connections: int, *, keep_alive: bool
) -> Metrics:
    """Measure wrk against nginx, with the connections divided among the site's servers.

    With several servers, p50 is the median of their medians, and p99 is that of the worst server.
    """
    client, *servers = site.hosts
    wrk = ["wrk", "--threads=1", f"--connections={connections // len(servers)}"]
    wrk += [f"--duration={seconds}s", "--latency"]
    wrk += [] if keep_alive else ["--header", "Connection: close"]
    with contextlib.ExitStack() as stack:
        for server in servers:
            stack.enter_context(_run_nginx(server, size_bytes))
        meter = CpuMeter(site)
        urls = [f"http://{server.inner_endpoint(_HTTP_PORT)}/page" for server in servers]
        processes = [
            stack.enter_context(run_in_background(client, *wrk, url, stdout=subprocess.PIPE))
            for url in urls
        ]
        summaries = [
            parse_wrk(process.communicate(timeout=seconds + GRACE_PERIOD_S)[0].decode())
            for process in processes
        ]
        metrics = meter.read_per_request(sum(summary.requests for summary in summaries))
    if errors := sum(summary.errors for summary in summaries):
        metrics["errors"] = errors
    return metrics | {
        "requests_per_s": sum(summary.per_s for summary in summaries),
        "p50_ms": statistics.median(summary.p50_ms for summary in summaries),
        "p99_ms": max(summary.p99_ms for summary in summaries),
    }


def write_nginx_configuration(home: Path, endpoint: str, size_bytes: int) -> Path:
    """Write the files with which nginx serves /page on ``endpoint``; return its configuration."""
    (home / "www").mkdir(exist_ok=True)
    (home / "www/page").write_bytes(bytes(size_bytes))
    path = home / "nginx.conf"
    path.write_text(_NGINX_CONFIGURATION.format(home=home, endpoint=endpoint))
    return path


def _run_nginx(host: Host, size_bytes: int) -> contextlib.AbstractContextManager[None]:
    path = write_nginx_configuration(host.directory, host.inner_endpoint(_HTTP_PORT), size_bytes)
    return run_server(host, "nginx", _HTTP_PORT, "nginx", "-e", "stderr", "-c", str(path))


def measure_redis(site: Site, seconds: int, clients: int) -> Metrics:
    """Measure GET requests of redis-benchmark, without pipelining."""
    near, far = site.hosts

    def run(test: str, count: int) -> Metrics:
        output = run_client(
            *(near, 4 * seconds, "redis-benchmark", "-h", far.inner, "-p", str(_REDIS_PORT)),
            *("-c", str(clients), "-d", str(_REDIS_VALUE_BYTES), "-t", test, "-n", str(count)),
            "--csv",
        )
        rows = list(csv.DictReader(output.splitlines()))
        if not rows:
            raise LabError(f"redis-benchmark: {output.splitlines()[-1]}")
        columns = {"requests_per_s": "rps", "p50_ms": "p50_latency_ms", "p99_ms": "p99_latency_ms"}
        return {name: float(rows[0][column]) for name, column in columns.items()}

    server = ("redis-server", "--bind", far.inner, "--port", str(_REDIS_PORT), "--save", "")
    options = ("--protected-mode", "no", "--dir", str(far.directory))
    with run_server(far, "redis-server", _REDIS_PORT, *server, *options):
        # redis-benchmark takes a count instead of a duration, so the writes calibrate the count.
        count = round(run("set", 500 + 100 * clients)["requests_per_s"] * seconds)
        meter = CpuMeter(site)
        return run("get", count) | meter.read_per_request(count)


def measure_postgres(site: Site, seconds: int) -> Metrics:
    """Measure pgbench's select-only transactions, each of which is one prepared statement."""
    near, far = site.hosts
    with (
        # The killed server's backends may still be writing while the directory is removed.
        tempfile.TemporaryDirectory(dir=far.directory, ignore_cleanup_errors=True) as data,
        _run_postgres(far, Path(data)) as connection,
    ):
        meter = CpuMeter(site)
        output = run_client(
            *(near, seconds, _resolve_postgres_program("pgbench"), "--no-vacuum", "--select-only"),
            *("--protocol=prepared", f"--client={_POSTGRES_CLIENTS}", f"--time={seconds}"),
            connection,
        )
        count = re.search(r"actually processed: (\d+)", output)
        per_s = re.search(r"tps = ([\d.]+)", output)
        if count is None or per_s is None or "aborted" in output:
            raise LabError(f"pgbench: {output.splitlines()[-1]}")
        return {"requests_per_s": float(per_s[1])} | meter.read_per_request(int(count[1]))


@contextlib.contextmanager
def _run_postgres(host: Host, data: Path) -> Iterator[str]:
    """Run a new database with pgbench's tables in ``data``, and yield its connection string."""
    shutil.chown(data, _NOBODY)
    initdb = (_resolve_postgres_program("initdb"), "--no-sync", "--no-locale", "--auth=trust")
    run_program(*_AS_NOBODY, *initdb, "--username=bench", str(data))
    (data / "pg_hba.conf").write_text("host all all all trust\n")
    connection = f"host={host.inner} port={_POSTGRES_PORT} user=bench dbname=postgres"
    with run_server(
        *(host, "postgres", _POSTGRES_PORT, *_ISOLATED, *_AS_NOBODY),
        *(_resolve_postgres_program("postgres"), "-D", str(data), "-F", "-k", ""),
        *("-h", host.inner, "-p", str(_POSTGRES_PORT), "-c", "dynamic_shared_memory_type=mmap"),
    ):
        probe = (_resolve_postgres_program("pg_isready"), "--dbname", connection)
        host.wait(lambda: host.workload.run(*probe).returncode == 0, "postgres is not ready")
        fill = (_resolve_postgres_program("pgbench"), "--initialize", "--init-steps=dtGvp")
        run_program(*host.workload.command(*fill, connection))
        yield connection


def _resolve_postgres_program(name: str) -> str:
    """Return the path of a program of the PostgreSQL installation that provides `initdb`."""
    initdb = shutil.which("initdb")
    assert initdb is not None, "the row's tools were checked"
    return str(Path(initdb).resolve().with_name(name))
