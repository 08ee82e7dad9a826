"""Reads a node's failed connections and look-ups from its live view telemetry."""

import contextlib

from meshnet.client import Client
from meshnet.features.view.codec import RecordReplica, parse_line


def read_failures(api, outcome):
    """Return the total count of each failure with ``outcome`` that the node at ``api`` has."""
    client, replica = Client(api), RecordReplica(0.0)
    own = client.report()["name"]
    with contextlib.closing(client.follow("/v1/view/records")) as events:
        for event in (each for each in events if each.name == "said" and each.value[0] == own):
            now, kind, value = parse_line(event.value[1])
            if kind == "ready":
                break
            replica.receive(now, kind, value)
    return {
        failure: sum(series.get(step)[0] for step in range(series.first, series.last + 1))
        for failure, series in replica.failures.rows.items()
        if failure.outcome == outcome
    }


def read_failed_lookups(api, client):
    """Return the number of failed look-ups of the overlay address ``client``, by name and code."""
    failures = read_failures(api, "lookup").items()
    return {(each.server, each.detail): count for each, count in failures if each.client == client}
