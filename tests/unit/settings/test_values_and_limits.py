"""A value means the same in every source, and oversized input gets a short refusal."""

import json
from pathlib import Path

import pytest

from meshnet.errors import ConfigError
from meshnet.features import load
from meshnet.features.view import LABEL
from meshnet.node.install.config_editor import update_settings
from meshnet.settings.options import NodeConfig, parse_options


def parse_file(tmp_path: Path, text: str) -> NodeConfig:
    (tmp_path / "meshnet.toml").write_text(text)
    return parse_options(["--config", str(tmp_path / "meshnet.toml")], {}, load)


@pytest.mark.parametrize("label", ["site=New York", "site=Paris, Texas"])
def test_array_item_means_the_same_as_the_argument(tmp_path: Path, label: str) -> None:
    expected = parse_options(["--label", label], {}, load).settings[LABEL]
    assert parse_file(tmp_path, f"label = {json.dumps([label])}").settings[LABEL] == expected


@pytest.mark.parametrize(
    ("text", "labels"),
    [
        ("site=New York", {"site": "New York"}),
        ("a=1, b=2", {"a": "1", "b": "2"}),
        ("a=1 b=2", {"a": "1", "b": "2"}),
    ],
)
def test_string_is_split_unless_only_the_whole_is_valid(
    tmp_path: Path, text: str, labels: dict[str, str]
) -> None:
    assert dict(parse_options([], {"MESHNET_LABEL": text}, load).settings[LABEL]) == labels
    for line in (f'label = "{text}"', f'label = ["{text}"]'):
        assert dict(parse_file(tmp_path, line).settings[LABEL]) == labels


def test_array_items_with_several_addresses_are_split(tmp_path: Path) -> None:
    config = parse_file(tmp_path, 'peers = ["a, b"]\naddress = ["auto 10.9.0.1/24"]')
    assert (config.mesh.peers, len(config.addresses)) == (("a", "b"), 1)


@pytest.mark.parametrize(
    "line",
    [
        'logLevel = "info"',
        'MESHNET_LOG_LEVEL = "info"',
        '"log level" = "info"',
        "dns.ttl = 3",
        "DNS = {TTL = 3}",
        "[Dns]\nTtl = 3",
        "discovery = true",
        "noDiscovery = false",
    ],
)
def test_installer_replaces_a_key_in_any_spelling_of_the_node(tmp_path: Path, line: str) -> None:
    changes = {"log-level": "debug", "dns-ttl": 7, "no-discovery": True}
    parse_file(tmp_path, line)
    edited = parse_file(tmp_path, update_settings(line, changes))
    assert edited.settings == parse_file(tmp_path, update_settings("", changes)).settings


@pytest.mark.parametrize("option", ["--config", "--password-file", "--key-file"])
def test_oversized_file_is_refused(tmp_path: Path, option: str) -> None:
    path = tmp_path / "large"
    path.touch(0o600)
    path.write_text("#" * 2**21)
    with pytest.raises(ConfigError, match="MiB"):
        parse_options([option, str(path)], {}, load)


@pytest.mark.parametrize("part", ["a.", '"a" . '])
@pytest.mark.parametrize(("start", "count"), [("", 8), ("[", 8), ("a = {", 300)])
def test_key_with_very_many_parts_is_refused_unparsed(tmp_path: Path, part, start, count) -> None:
    with pytest.raises(ConfigError, match="nested too deeply"):
        parse_file(tmp_path, f"{start}{part * count}a = 1")


@pytest.mark.parametrize("value", ["x" * 100_000, "x " * 50_000], ids=["word", "words"])
@pytest.mark.parametrize("key", ["mtu", "listen", "peers", "nickname", "label"])
def test_error_does_not_echo_an_oversized_value(tmp_path: Path, key: str, value: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_file(tmp_path, f'{key} = "{value}"')
    assert len(str(caught.value)) <= 1000
