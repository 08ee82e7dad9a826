"""Invalid options are rejected with a one-line error that names the offending value.

netns/node/test_refusals.py checks the process's behaviour once for each kind of error.
"""

import pytest

from meshnet.errors import ConfigError
from support.settings import parse_options


@pytest.mark.parametrize(
    "cidr",
    [
        *("10.0.0.1", "10.0.0.1/33", "300.1.1.1/24", "10.0.0/24", "10.0.0.1/", "", "/24", "x/y"),
        *("10.0.0.0/24", "10.0.0.255/24", "224.0.0.1/24", "127.0.0.1/8", "0.0.0.0/0"),
        *("fd00::1", "fd00::1/129", "fd00::zz/64", "fd00::/64", "ff02::1/64", "::1/128"),
    ],
)
def test_invalid_host_address_is_rejected(cidr: str) -> None:
    assert_rejected(["--address", cidr], f"--address '{cidr}'")


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--mtu", "100"], "mtu 100"),
        ([f"--password={number}" for number in range(9)], "at most 8 passwords and keys"),
        (["--listen", "nowhere:99999"], "99999"),
        (["--advertise", "http://host-a"], "host-a"),
        (["--tap", "a-name-that-is-too-long"], "a-name-that-is-too-long"),
        (["--tap", "a/b"], "a/b"),
        (["--force-tcp", "--no-tcp-fallback"], "--no-tcp-fallback"),
        (["host:0"], "host:0"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else None,
)
def test_invalid_setting_is_rejected(options: list[str], expected: str) -> None:
    assert_rejected(options, expected)


def assert_rejected(options: list[str], expected: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_options(options, {})
    assert expected in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("options", "expected"),
    [(["--mtu", "large"], "--mtu"), (["--log-level", "loud"], "--log-level"), (["--tap"], "--tap")],
    ids=" ".join,
)
def test_usage_error_exits_with_status_2(
    options: list[str], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        parse_options(options, {})
    assert caught.value.code == 2
    [line] = capsys.readouterr().err.splitlines()
    assert expected in line


@pytest.mark.parametrize("password", ["-", "-1", "-1=x", "-=x", "-h x", "--mtu 1", "a=b"])
def test_value_may_start_with_a_dash(password: str) -> None:
    for options in (["--password", password], [f"--password={password}"]):
        assert parse_options(options, {}).mesh.password == password


@pytest.mark.parametrize(
    "options",
    [
        ["--pasword=s3cret with spaces"],
        ["--pasword", "-s3cret"],
        ["--password", "-s3cret"],
        ["--mtu", "--pasword=s3cret with spaces"],
        ["--no-tap=s3cret"],
        ["--help=s3cret"],
        ["--pass", "s3cret"],
    ],
    ids=" ".join,
)
def test_usage_error_omits_values(options: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        parse_options(options, {})
    assert caught.value.code == 2
    [line] = capsys.readouterr().err.splitlines()
    assert options[0].partition("=")[0] in line
    assert "s3cret" not in line
