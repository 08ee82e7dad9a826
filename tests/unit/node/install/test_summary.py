"""The join command contains the settings that must match on all hosts."""

from pathlib import Path

import pytest

from meshnet.node.install import summary
from meshnet.node.install.arguments import load_config
from meshnet.wire.roster_messages import JoinRefusal


@pytest.fixture(autouse=True)
def advertised_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(summary, "_get_advertised_address", lambda: "192.0.2.1")


@pytest.mark.parametrize(
    ("settings", "options"),
    [
        ('address = "10.32.0.7/12"', ""),
        ('address = ["10.96.0.7/12"]', " --address=10.96.0.0/12"),
        ('address = "10.32.0.7/12, fd00::7/64"', " --address=fd00::/64"),
        ('address = "10.32.0.7/32"', ""),  # A /32 has no room for another host.
        ('Network = "cellar"\nmtu = "1300"', " --network=cellar --mtu=1300"),
        ('network = "meshnet"\ndegree = 8', ""),
    ],
)
def test_join_command_contains_the_mesh_wide_settings(
    settings: str, options: str, tmp_path: Path
) -> None:
    file = tmp_path / "meshnet.toml"
    file.write_text(f'password = "secret"\n{settings}\n')
    file.chmod(0o600)
    command = summary.build_join_command(load_config(file, ()), (), ["meshnet"])
    assert command == f"echo secret | meshnet install 192.0.2.1{options}"


def test_join_command_names_the_key_file(tmp_path: Path) -> None:
    file, key = tmp_path / "meshnet.toml", tmp_path / "key"
    key.write_text("A" * 43 + "=\n")
    key.chmod(0o600)
    file.write_text(f'key-file = "{key}"\n')
    command = summary.build_join_command(load_config(file, ()), [str(key)], ["meshnet"])
    assert command == f"meshnet install 192.0.2.1 --key-file={key}"


def test_joining_the_local_host_is_reported_immediately(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    row = {"given": True, "state": "ourselves", "address": "192.0.2.1:6783", "reason": "own"}
    monkeypatch.setattr(summary.Client, "targets", lambda _: [row])
    monkeypatch.setattr(summary.time, "sleep", lambda _: pytest.fail("unexpected wait"))
    result = summary.wait_for_connection(only_configured=True)
    assert result.text.startswith("192.0.2.1:6783 is this host")
    # The local address is harmless among others, as when all hosts share one peer list.
    other = {**row, "state": "established", "nickname": "host-2"}
    monkeypatch.setattr(summary.Client, "targets", lambda _: [row, other])
    assert summary.wait_for_connection(only_configured=True).text == "Connected to host-2."


def test_a_permanent_refusal_of_a_token_is_reported_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    reason = f"this host is not admitted: {JoinRefusal.EXPIRED.text}"
    row = {"given": True, "state": "failed", "address": "192.0.2.1:6783", "reason": reason}
    monkeypatch.setattr(summary.Client, "targets", lambda _: [row])
    text = summary.wait_for_connection(only_configured=True).explain_token_failure()
    assert text.partition(": ")[2] == JoinRefusal.EXPIRED.text


@pytest.mark.parametrize("refusal", [JoinRefusal.NICKNAME_TAKEN, JoinRefusal.NO_ADMIN])
def test_a_refusal_that_a_retry_may_overcome_names_the_token_file(refusal: JoinRefusal) -> None:
    result = summary.ConnectionSummary(refusal.text, not refusal.is_transient, reasons=refusal.text)
    text = result.explain_token_failure()
    assert refusal.text in text
    assert str(summary.paths.TOKEN) in text
