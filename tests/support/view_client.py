"""Runs `meshnet view` as a subprocess, and reads its HTTP API as a page would."""

import contextlib
import http.client
import json
import subprocess
import sys
import tempfile
from urllib.parse import parse_qs, urlencode, urlsplit

KINDS = ("hosts", "things", "links", "flows", "troubles", "services", "failures")


class PageState:
    """The state that results from applying deltas to a snapshot."""

    def __init__(self, snapshot):
        self.items = {kind: {} for kind in KINDS}
        self.rates = {}
        self.means = {}
        self.usage = {}
        self.rest = {}
        self.apply(snapshot | {kind: {"put": snapshot[kind], "gone": []} for kind in KINDS})

    def apply(self, delta):
        for kind in KINDS:
            for key in delta.get(kind, {}).get("gone", ()):
                del self.items[kind][key]
            for item in delta.get(kind, {}).get("put", ()):
                self.items[kind][item.get("id") or item["n"]] = item
        rates = delta["rates"]
        self.rates |= {rates[at]: rates[at + 1 : at + 3] for at in range(0, len(rates), 3)}
        self.rates = {n: each for n, each in self.rates.items() if n in self.items["flows"]}
        means = delta.get("means", ())
        self.means |= {means[at]: means[at + 1 : at + 3] for at in range(0, len(means), 3)}
        self.means = {n: each for n, each in self.means.items() if n in self.items["flows"]}
        self.usage = {i: each for i, each in (self.usage | delta.get("usage", {})).items() if each}
        self.rest |= {key: delta[key] for key in delta.keys() - {*KINDS, "rates", "means", "usage"}}

    def named(self, kind):
        return {item["name"]: item for item in self.items[kind].values()}

    def name(self, id_):
        found = self.items["hosts"].get(id_) or self.items["things"].get(id_)
        found = found or self.items["services"].get(id_)
        return found["name"] if found else id_

    def flows(self):
        """Return [out, back] rates by (client, server, protocol, port) for the active flows."""
        return {
            (self.name(flow["from"]), self.name(flow["to"]), flow["proto"], flow["port"]): rates
            for number, flow in self.items["flows"].items()
            if any(rates := self.rates[number])
        }

    def failures(self):
        """Return the failures by (outcome, client, server or else target, port)."""
        return {
            (f["outcome"], self.name(f["from"]), self.name(f["to"]) or f["target"], f["port"]): f
            for f in self.items["failures"].values()
        }

    def trouble_messages(self):
        return [
            trouble["text"].format(*map(self.name, trouble["about"]), ago="a while")
            for trouble in self.items["troubles"].values()
        ]


class ViewClient:
    """An HTTP client for the view at the URL ``address``. ``connect`` may supply its socket."""

    def __init__(self, address, connect=None):
        self.address = address
        url = urlsplit(address)
        self.host, self.port = url.hostname, url.port
        [self.token] = parse_qs(url.query)["token"]
        self._connect = connect

    @contextlib.contextmanager
    def open_response(self, path, headers=None, **query):
        connection = http.client.HTTPConnection(self.host, self.port, timeout=30)
        with contextlib.closing(connection):
            if self._connect is not None:
                connection.sock = self._connect(self.host, self.port)
                connection.sock.settimeout(30)
            query = urlencode({"token": self.token} | query, doseq=True)
            connection.request("GET", f"{path}?{query}", headers=headers or {})
            with connection.getresponse() as response:
                yield response

    def get(self, path, **query):
        with self.open_response(path, **query) as response:
            body = json.load(response)
            assert response.status == 200, body
            return body

    def events(self, **query):
        """Yield (id, name, value) for each event of the stream."""
        with self.open_response("/v1/live", **query) as response:
            assert response.status == 200, response.read()
            event = {}
            for line in response:
                key, _, value = line.decode().rstrip("\n").partition(": ")
                event[key] = value
                if not key and "data" in event:
                    yield event["id"], event["event"], json.loads(event["data"])
                    event = {}

    def now(self):
        with contextlib.closing(self.events()) as events:
            return PageState(next(events)[2])

    def wait_for(self, condition, what, timeout_s=30, **query):
        """Apply stream events until ``condition`` holds for the page state, and return it."""
        with contextlib.closing(self.events(**query)) as events:
            state = PageState(next(events)[2])
            deadline = state.rest["at"] + timeout_s
            while not condition(state):
                shown = state.flows(), state.trouble_messages(), list(state.items["hosts"].values())
                assert state.rest["at"] < deadline, f"not within {timeout_s} s: {what}: {shown}"
                _, name, value = next(events)
                state = PageState(value) if name == "snapshot" else state.apply(value) or state
            return state


@contextlib.contextmanager
def run_view(api, *options, port=0):
    """Run `meshnet view`, and assert that it exits cleanly and silently on SIGTERM."""
    args = ["view", "--no-browser", "--json", "--api", str(api), *options]
    args += [] if port is None else ["--port", str(port)]
    with (
        tempfile.TemporaryFile() as errors,
        subprocess.Popen(
            [sys.executable, "-m", "meshnet", *args], stdout=subprocess.PIPE, stderr=errors
        ) as process,
    ):
        try:
            if line := process.stdout.readline():
                client = ViewClient(json.loads(line)["address"])
                client.pid = process.pid
                yield client
        finally:
            process.terminate()
            status = process.wait(20)
            errors.seek(0)
            assert (status, errors.read().decode()) == (0, "")
