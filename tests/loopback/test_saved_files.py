"""Secret and configuration files are read alike in all common encodings and line endings."""

import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from meshnet.errors import ConfigError
from meshnet.settings import text_files
from meshnet.settings.options import NodeConfig
from support.node_process import environment, node_command
from support.settings import parse_options

KEY = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="


def write_file(tmp_path: Path, content: str | bytes, mode: int = 0o600) -> str:
    path = tmp_path / "file"
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    path.chmod(mode)
    return str(path)


def parse_with_password(tmp_path: Path, content: str | bytes) -> NodeConfig:
    return parse_options(["--password-file", write_file(tmp_path, content)], {})


def parse_with_toml(tmp_path: Path, content: str | bytes) -> NodeConfig:
    return parse_options(["--config", write_file(tmp_path, content)], {})


ENCODINGS: dict[str, Callable[[str], bytes]] = {
    "line feed": lambda text: f"{text}\n".encode(),
    "no line ending": str.encode,
    "CRLF": lambda text: f"{text}\r\n".encode(),
    "CR": lambda text: f"{text}\r".encode(),
    "byte-order mark": lambda text: f"\ufeff{text}\r\n".encode(),
    "UTF-16": lambda text: f"\ufeff{text}\r\n".encode("utf-16-le"),
    "UTF-16 big-endian": lambda text: f"\ufeff{text}\n".encode("utf-16-be"),
    "mark before a blank line": lambda text: f"\ufeff\r\n{text}\r\n".encode(),
    "leading blank lines": lambda text: f"\r\n\n{text}\n".encode(),
}


@pytest.mark.parametrize("save", ENCODINGS.values(), ids=ENCODINGS)
def test_secret_is_independent_of_file_encoding(
    tmp_path: Path, save: Callable[[str], bytes]
) -> None:
    config = parse_with_password(tmp_path, save("grün wie Gras"))
    assert (config.mesh.secrets, config.warnings) == (("grün wie Gras",), ())
    key = parse_options(["--key-file", write_file(tmp_path, save(KEY))], {}).mesh
    assert key.secrets == (bytes(range(32)),)


@pytest.mark.parametrize("save", ENCODINGS.values(), ids=ENCODINGS)
def test_toml_is_independent_of_file_encoding(tmp_path: Path, save: Callable[[str], bytes]) -> None:
    assert parse_with_toml(tmp_path, save('nickname = "Grün"')).mesh.nickname == "Grün"


@pytest.mark.parametrize(
    "content",
    [
        "\ufeff\ufeffgrün\n".encode(),
        "\ufeffgrün\n".encode("utf-16"),
        "\n\ufeff\n\ufeffgrün".encode(),
        "grün\n\0".encode(),
        "grün\n".encode() + b"#" * 2**21 + b"\xff",
        b"\n" * 8189 + "grün\n".encode(),
    ],
    ids=["two marks", "two in UTF-16", "later marks", "later NUL", "long rest", "split character"],
)
def test_password_is_the_first_line_without_any_mark(tmp_path: Path, content: bytes) -> None:
    """Release 0.5 derives its key from the same text."""
    assert parse_with_password(tmp_path, content).mesh.password == "grün"


@pytest.mark.timeout(10)
def test_password_is_read_from_a_pipe_that_stays_open() -> None:
    reader, writer = os.pipe()
    try:
        os.write(writer, b"\nsecret\n")
        assert parse_options(["--password-file", f"/dev/fd/{reader}"], {}).mesh.password == "secret"
    finally:
        os.close(reader)
        os.close(writer)


def test_unstripped_variable_is_also_accepted_with_a_warning() -> None:
    """A library peer offers its password verbatim."""
    config = parse_options([], {"MESHNET_PASSWORD": "\ufeffsecret"})
    assert config.mesh.secrets == ("secret", "\ufeffsecret")
    [warning] = config.warnings
    assert "byte-order mark" in warning
    # `echo secret | base64` in a Kubernetes secret.
    config = parse_options([], {"MESHNET_PASSWORD": "secret\n"})
    assert config.mesh.secrets == ("secret", "secret\n")


def test_password_with_composed_accents_gets_no_warning(tmp_path: Path) -> None:
    assert not parse_with_password(tmp_path, "s\u00e9same\n").warnings


@pytest.mark.parametrize(
    ("password", "anomaly"),
    [
        ("secret ", "trailing whitespace"),
        (" secret", "leading whitespace"),
        ("  ", "leading whitespace"),
        ('"secret"', "quotes"),
        ("“secret”", "quotes"),
        ("# of the office", "'#'"),
        ("sec\u200bret", "U+200B"),
        ("sec\u00a0ret", "U+00A0"),
        ("se\u0301same", "NFC"),
    ],
)
def test_suspicious_password_is_used_with_a_warning(
    tmp_path: Path, password: str, anomaly: str
) -> None:
    for config in (
        parse_with_password(tmp_path, f"{password}\nsecond line\n"),
        parse_options([], {"MESHNET_PASSWORD": password}),
    ):
        assert config.mesh.secrets == (password,)
        [warning] = config.warnings
        assert anomaly in warning
        assert password not in warning


def test_warning_identifies_the_password_by_position(tmp_path: Path) -> None:
    config = parse_options(["--password", "a", "--password", "b "], {})
    [warning] = config.warnings
    assert warning.startswith("password 2 of 2 has trailing whitespace")


def test_clean_password_causes_no_warning(tmp_path: Path) -> None:
    assert parse_with_password(tmp_path, 'it\'s "fine" - really #1\n').warnings == ()


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("secret".encode("utf-16-le"), "NUL.*UTF-8"),
        ("grün".encode("latin-1"), "not UTF-8"),
        (b"a\n\xff\x80", "not UTF-8"),
        (b"\xef", "not UTF-8"),
        (b"\r\n", "is empty"),
    ],
)
def test_undecodable_or_empty_file_is_rejected(tmp_path: Path, content: bytes, cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        parse_with_password(tmp_path, content)


@pytest.mark.parametrize("option", ["--password-file", "--key-file", "--config"])
def test_empty_file_name_is_rejected(option: str) -> None:
    with pytest.raises(ConfigError, match=f"^{option}: .*empty$"):
        parse_options([option, ""], {})


# TOML.


@pytest.mark.parametrize(
    ("text", "plain"),
    [
        ('peers = "a, b"', 'peers = ["a", "b"]'),
        ('peers = ["a, b", "c"]', 'peers = ["a", "b", "c"]'),
        ("peers = false", "peers = []"),
        ("tap = false", "no-tap = true"),
        ("discovery = false", "no-discovery = true"),
        ('no-tap = "true"', "no-tap = true"),
        ('mtu = "1400"', "mtu = 1400"),
        ("mtu = 1400.0", "mtu = 1400"),
        ('logLevel = "WARNING"', 'log-level = "warning"'),
        ('MESHNET_NICKNAME = "x"', 'nickname = "x"'),
        ("fastpath = false", 'fastpath = "off"'),
        ("bridge = false", ""),
        ('cipher = ["aegis-128l", "chacha20-poly1305"]', 'cipher = "aegis-128l,chacha20-poly1305"'),
    ],
)
def test_unambiguous_toml_spelling_is_accepted(tmp_path: Path, text: str, plain: str) -> None:
    assert parse_with_toml(tmp_path, text) == parse_with_toml(tmp_path, plain)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("peers = true", 'peers = ["host-2"]'),
        ("address = true", 'address = ["10.32.0.1/12"]'),
        ("bridge = true", 'bridge = "meshbr0"'),
        ("listen = 6790", 'listen = ":6790"'),
        ("peer-lease = 14", 'peer-lease = "14d"'),
        ("nickname = 3", 'nickname = "3"'),
        ('[node]\nnickname = "x"', "unknown section 'node'"),
        ('Peers = "a"\npeers = "b"', "duplicate key peers"),
    ],
)
def test_invalid_value_error_shows_the_remedy(tmp_path: Path, text: str, expected: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_with_toml(tmp_path, text)
    assert expected in str(caught.value)


@pytest.mark.parametrize(
    "line", ["password = s3cret", "password: s3cret", 'password = "s3cret', "password = [s3cret]"]
)
def test_syntax_error_names_file_and_line_but_no_password(tmp_path: Path, line: str) -> None:
    with pytest.raises(ConfigError, match=f"^--config {tmp_path}/file: line 2: ") as caught:
        parse_with_toml(tmp_path, f"mtu = 1400\n{line}")
    assert "s3cret" not in str(caught.value)


# Exit status: transient and permanent failures.


def run_node(tmp_path: Path, *options: str) -> int:
    command = node_command(tmp_path, *options)
    done = subprocess.run(command, capture_output=True, text=True, env=environment(), timeout=30)
    assert done.stderr.count("\n") == 1, done.stderr
    return done.returncode


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--password-file", "--key-file", "--config"])
def test_missing_file_exits_with_status_1(tmp_path: Path, option: str) -> None:
    """The shipped systemd unit restarts a node after status 1, but not after status 2."""
    assert run_node(tmp_path, option, str(tmp_path / "not-mounted" / "file")) == 1


@pytest.mark.slow
def test_empty_file_or_unavailable_listen_address_exits_with_status_1(
    tmp_path: Path,
) -> None:
    assert run_node(tmp_path, "--password-file", write_file(tmp_path, "")) == 1
    assert run_node(tmp_path, "--open", "--listen", "192.0.2.1:6783") == 1
    assert run_node(tmp_path, "--open", "--listen", "not-there.invalid:6783") == 1


@pytest.mark.slow
def test_permanent_configuration_error_exits_with_status_2(tmp_path: Path) -> None:
    assert run_node(tmp_path, "--config", write_file(tmp_path, "mtu = 1")) == 2
    assert run_node(tmp_path, "--password-file", write_file(tmp_path, "a\0b")) == 2


# File modes that the operator cannot change.


@pytest.mark.parametrize(
    ("in_container", "file_system", "mounted_read_only", "taken", "warned"),
    [
        (True, ("tmpfs", True), True, True, False),  # Docker's secrets.
        (True, ("tmpfs", False), True, True, False),  # Kubernetes secrets.
        (True, ("ext4", False), True, True, True),  # A bind mount from the host.
        (True, ("ext4", False), False, False, False),
        (False, ("squashfs", True), True, True, True),
        (False, ("ext4", False), True, False, False),  # How a systemd service sees files.
    ],
)
def test_readable_secret_is_accepted_only_if_its_mode_is_immutable(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    in_container: bool,
    file_system: tuple[str, bool],
    mounted_read_only: bool,
    taken: bool,
    warned: bool,
) -> None:
    flags = os.ST_RDONLY if mounted_read_only else 0
    status = os.statvfs_result((4096, 4096, 0, 0, 0, 0, 0, 0, flags, 255))
    monkeypatch.setattr(text_files, "_is_in_container", lambda: in_container)
    monkeypatch.setattr(text_files, "_get_file_system", lambda _device: file_system)
    monkeypatch.setattr(os, "fstatvfs", lambda _file: status)
    path = write_file(tmp_path, "secret\n", 0o444)
    link = tmp_path / "link"
    link.symlink_to(path)
    for name in (path, str(link)):
        if not taken:
            with pytest.raises(ConfigError, match="run: chmod 600"):
                parse_options(["--password-file", name], {})
            continue
        config = parse_options(["--password-file", name], {})
        assert config.mesh.password == "secret"
        assert ["mode 0400" in each for each in config.warnings] == [True] * warned
