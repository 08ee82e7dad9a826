"""`policy test` qualifies its verdict for a client that a published port may masquerade."""

from meshnet.features.policy.commands import format_verdict


def count_lines(client_host):
    end = {"name": "web", "address": "10.32.0.2", "host": "h1", "verdict": "allowed", "detail": ""}
    source = end | {"host": client_host}
    flow = {"verdict": "allowed", "port": 80, "source": source, "destination": end}
    report = {"protocol": "tcp", "port": 80, "flows": [flow], "service": "web"}
    return len(format_verdict(report).splitlines())


def test_only_a_client_outside_the_mesh_gets_a_caveat():
    assert count_lines("") == count_lines("h2") + 1
