"""The TAP example, run in its own network namespace."""

from pathlib import Path

from support.examples import EXAMPLES, broken_copy, run_example

NEW_NETNS = ("unshare", "--net")


def test_emulated_host_replies_to_ping() -> None:
    result = run_example(EXAMPLES / "use_tap.py", *NEW_NETNS)
    assert result.returncode == 0, result.stderr
    assert "3 received" in result.stdout


def test_missing_privilege_is_reported_in_one_line() -> None:
    unprivileged = ("setpriv", "--inh-caps=-all", "--bounding-set=-all")
    result = run_example(EXAMPLES / "use_tap.py", *NEW_NETNS, *unprivileged)
    assert result.returncode == 1
    assert "example0" in result.stderr
    assert "CAP_NET_ADMIN" in result.stderr
    assert result.stderr.count("\n") == 1


def test_example_fails_if_its_replies_are_invalid(tmp_path: Path) -> None:
    broken = broken_copy("use_tap.py", tmp_path, 'echo = b"\\0"', 'echo = b"\\1"')
    result = run_example(broken, *NEW_NETNS)
    assert result.returncode != 0
    assert result.stderr.startswith("ping")
    assert result.stderr.count("\n") == 1
