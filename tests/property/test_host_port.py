"""Property tests of splitting and joining host:port strings."""

import contextlib

from hypothesis import given
from hypothesis import strategies as st

from meshnet.ids import Endpoint, join_host_port, split_host_port
from meshnet.testing.strategies import endpoints

LABELS = st.from_regex(r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,20}[A-Za-z0-9_])?", fullmatch=True)
# The last label of a host name is not numeric.
HOSTS = st.builds(
    lambda labels, last: ".".join([*labels, last]),
    st.lists(LABELS, max_size=3),
    LABELS.filter(lambda label: not label.isdigit()),
)


@given(endpoints())
def test_formatted_endpoint_round_trips(endpoint: Endpoint) -> None:
    assert split_host_port(str(endpoint), None) == endpoint


@given(HOSTS, st.integers(0, 65535), st.integers(0, 65535))
def test_explicit_port_overrides_the_default(host: str, port: int, default: int) -> None:
    assert split_host_port(join_host_port(host, port), default) == (host, port)
    assert split_host_port(host, default) == (host, default)


@given(st.text(max_size=30) | st.text("[]:0123456789af.", max_size=30))
def test_any_string_splits_or_raises_a_one_line_error(text: str) -> None:
    message = ""
    host, port = "", 0
    try:
        host, port = split_host_port(text, 1)
    except ValueError as error:
        message = str(error)
    if message:
        assert "\n" not in message
        return
    assert 0 <= port <= 65535
    assert host in text
    # The formatted result parses unambiguously.
    if host:
        assert split_host_port(join_host_port(host, port), None) == (host, port)


@given(st.text(max_size=30), st.integers())
def test_any_string_yields_a_canonical_endpoint_or_raises(text: str, port: int) -> None:
    with contextlib.suppress(ValueError):
        endpoint = Endpoint.of(text, port)
        assert Endpoint.of(*endpoint) == endpoint
