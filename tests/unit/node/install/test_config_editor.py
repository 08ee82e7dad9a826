"""The configuration editor changes the requested settings and preserves everything else."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.errors import ConfigError
from meshnet.node.install.config_editor import parse_settings, remove_setting, update_settings

EDITED = """\
# The cellar's host.
mtu = 1300  # measured
peers = [
  "a",  # upstairs
  "b",
]
log_level = "debug"
note = '''
peers = ["not this one"]
'''

[view]
peers = "nor this"
"""


def test_only_the_requested_settings_change() -> None:
    text = update_settings(EDITED, {"peers": ["c"], "log-level": "info", "degree": 8})
    [before, after] = EDITED.split(
        'peers = [\n  "a",  # upstairs\n  "b",\n]\nlog_level = "debug"\n'
    )
    note, table = after.split("[view]")
    changed = f'peers = ["c"]\nlog-level = "info"\n{note}degree = 8\n[view]{table}'
    assert text == before + changed


def test_no_changes_leave_the_text_identical() -> None:
    assert update_settings(EDITED, {}) == EDITED


@pytest.mark.parametrize(
    "text", ["mtu = 1300", "mtu = 1300\r\n", "# mtu\n", "", "\ufeffmtu = 1300\n"]
)
def test_bom_and_line_endings_are_preserved(text: str) -> None:
    changed = update_settings(text, {"tap": "m1"})
    assert changed.startswith(text)
    assert parse_settings(changed) == {**parse_settings(text), "tap": "m1"}


@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_edit_keeps_the_other_settings_however_the_file_is_saved(mark: str, end: str) -> None:
    section = f"[dns]{end}ttl = 1{end}"
    assert remove_setting(f"{mark}open = true{end}{section}", "open") == mark + section
    changed = update_settings(mark + section, {"tap": "m1"})
    assert parse_settings(changed) == {"tap": "m1", "dns-ttl": 1}


def test_inline_table_of_several_lines_is_replaced() -> None:
    text = "dns = {\n  ttl = 1,\n}\nmtu = 1300\n"
    assert update_settings(text, {"dns-ttl": 5}) == "dns-ttl = 5\nmtu = 1300\n"


def test_invalid_toml_is_rejected() -> None:
    with pytest.raises(ConfigError, match="invalid TOML"):
        update_settings("peers = host-1", {"tap": "m1"})


KEYS = st.sampled_from(["peers", "log-level", "tap", "mtu", "no-discovery"])
STRINGS = st.text(st.characters(exclude_categories=["Cs"]), max_size=8)
VALUES = st.one_of(STRINGS, st.integers(0, 10**9), st.booleans(), st.lists(STRINGS, max_size=3))
COMMENTS = st.text(st.characters(exclude_categories=["Cs", "Cc"]), max_size=8)


@given(
    st.dictionaries(KEYS, VALUES),
    st.lists(st.dictionaries(KEYS, VALUES), max_size=3),
    st.lists(COMMENTS, min_size=5, max_size=5),
)
def test_any_sequence_of_changes_round_trips_and_keeps_comments(
    first: dict[str, object], changes: list[dict[str, object]], comments: list[str]
) -> None:
    expected, text = dict(first), update_settings("", first)  # type: ignore[arg-type]
    text = "".join(
        f"{line}  # {comment}\n" for line, comment in zip(text.split("\n"), comments, strict=False)
    )
    kept = [line for line in text.splitlines(keepends=True) if line.startswith("  # ")]
    for change in changes:
        expected |= change
        text = update_settings(text, change)  # type: ignore[arg-type]
    assert parse_settings(text) == expected
    assert all(line in text for line in kept)


def test_keys_are_case_insensitive() -> None:
    assert update_settings('Peers = ["a"]\nLog_Level = "info"\n', {"peers": ["b"]}) == (
        'peers = ["b"]\nLog_Level = "info"\n'
    )


def test_setting_in_a_section_is_updated_in_place() -> None:
    text = "mtu = 1300\n\n[dns]\nttl = 1  # second\nzone = 'a'\n"
    changed = text.replace("ttl = 1  # second", "ttl = 5")
    assert update_settings(text, {"dns-ttl": 5}) == changed
    assert parse_settings(changed) == {"mtu": 1300, "dns-ttl": 5, "dns-zone": "a"}
    for line in ("dns.ttl = 1\n", "dns = {ttl = 1}\n"):
        assert update_settings(line, {"dns-ttl": 5}) == "dns-ttl = 5\n"


@pytest.mark.parametrize("key", ["logLevel", "loglevel", "MESHNET_LOG_LEVEL", '"log level"'])
def test_every_spelling_that_the_node_accepts_is_replaced(key: str) -> None:
    text = f'{key} = "debug"\n'
    assert update_settings(text, {"log-level": "info"}) == 'log-level = "info"\n'
    assert parse_settings(text) == {"log-level": "debug"}


def test_camel_case_key_of_a_feature_is_replaced() -> None:
    assert update_settings("dnsTtl = 1\n", {"dns-ttl": 5}) == "dns-ttl = 5\n"
    for key in ("maxAge", '"max age"'):
        assert update_settings(f"[dns]\n{key} = 1\n", {"dns-max-age": 5}) == f"[dns]\n{key} = 5\n"


@pytest.mark.parametrize("old", ["true", "false"])
def test_negated_option_updates_the_key_that_the_file_has(old: str) -> None:
    text = f"discovery = {old}\n"
    assert update_settings(text, {"no-discovery": True}) == "discovery = false\n"
