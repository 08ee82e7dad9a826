"""The log of refused flows opens what commit f913b7c8 wrote, and survives a damaged file."""

from pathlib import Path

from meshnet.features.policy.enforcer.refusals import RefusalLog

STORED = Path(__file__).parent / "refusals_format_1"


def test_format_1_opens():
    [refusal] = RefusalLog(STORED).list_refusals()
    assert (refusal.direction, refusal.is_audit, refusal.packets) == ("ingress", False, 3)
    assert (refusal.source, refusal.source_selector) == ("10.32.0.7", "service=web")
    assert (refusal.destination_name, refusal.protocol, refusal.port) == ("db", "tcp", 5432)
    assert list(refusal.policies) == ["db"]


def test_a_truncated_file_gives_an_empty_log(tmp_path):
    (path := tmp_path / "snapshot").write_bytes(STORED.read_bytes()[:-5])
    assert RefusalLog(path).list_refusals() == []
