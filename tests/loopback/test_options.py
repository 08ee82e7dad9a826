"""Node options from the command line, the environment and the configuration file."""

import base64
from pathlib import Path

import pytest

from meshnet.errors import ConfigError
from meshnet.features import metrics, status
from meshnet.features.policy import FILTER_PING
from meshnet.wire.ciphers import CipherId
from meshnet.wire.tokens import Token, format_token, parse_token
from support.settings import parse_options


def test_defaults() -> None:
    config = parse_options([], {})
    assert config.mesh.network == "meshnet"
    assert config.mesh.listen_address() == ("", 6783)
    assert config.mesh.mtu == 1376
    assert config.tap == "mesh0"
    assert config.bridge is None
    assert config.mesh.is_open


def test_command_line_overrides_environment() -> None:
    environment = {"MESHNET_NICKNAME": "env", "MESHNET_NETWORK": "env-net"}
    config = parse_options(["--nickname", "line"], environment)
    assert (config.mesh.nickname, config.mesh.network) == ("line", "env-net")


def test_repeatable_options_are_read_from_the_environment() -> None:
    environment = {
        "MESHNET_PEERS": "host-b,host-c:1",
        "MESHNET_ADDRESS": "10.32.0.1/12 fd00::1/64",
        "MESHNET_NO_DISCOVERY": "1",
    }
    config = parse_options([], environment)
    assert config.mesh.peers == ("host-b", "host-c:1")
    assert [str(address) for address in config.addresses] == ["10.32.0.1/12", "fd00::1/64"]
    assert not config.mesh.discovery


def test_bridge_and_dual_stack_addresses() -> None:
    addresses = ["10.0.0.1/24", "10.0.0.2/24", "fd00::1/64", "fd00::2/64"]
    options = [word for address in addresses for word in ("--address", address)]
    config = parse_options(["--bridge", "meshbr0", *options], {})
    assert config.bridge == "meshbr0"
    assert [str(address) for address in config.addresses] == addresses
    assert parse_options([], {"MESHNET_BRIDGE": "meshbr0"}).bridge == "meshbr0"


def test_command_line_peers_replace_environment_peers() -> None:
    assert parse_options(["b"], {"MESHNET_PEERS": "a"}).mesh.peers == ("b",)


def test_peers_may_be_mixed_with_options() -> None:
    config = parse_options(["a", "--tap", "mesh1", "b", "--no-discovery", "c"], {})
    assert (config.tap, config.mesh.peers) == ("mesh1", ("a", "b", "c"))


@pytest.mark.parametrize(
    ("addresses", "lonely"),
    [
        (["10.32.0.1/32"], ["10.32.0.1/32"]),
        (["fd00::1/128", "10.32.0.1/12"], ["fd00::1/128"]),
        (["10.32.0.1/31", "fd00::1/127"], []),
        (["10.32.0.1/12", "10.32.0.9/32"], []),
    ],
)
def test_single_address_prefix_is_accepted_with_a_warning(
    addresses: list[str], lonely: list[str]
) -> None:
    config = parse_options([f"--address={address}" for address in addresses], {})
    assert [str(address) for address in config.addresses] == addresses
    assert [warning.partition(": ")[0] for warning in config.warnings] == lonely


@pytest.mark.parametrize(
    ("arguments", "environment", "match"),
    [
        (["--address", "10.0.0.1"], {}, "prefix length is missing"),
        (["--address", "10.0.0.0/33"], {}, "CIDR"),
        (["--address", "10.0.0.256/24"], {}, "CIDR"),
        (["--address", "10.0.0.0/24"], {}, "network or broadcast"),
        (["--address", "10.0.0.255/24"], {}, "network or broadcast"),
        (["--address", "fd00::/64"], {}, "network or broadcast"),
        (["--address", "224.0.0.1/4"], {}, "multicast"),
        (["--address", "::1/128"], {}, "loopback"),
        (["--no-tap", "--address", "10.0.0.1/24"], {}, "--address.*--no-tap"),
        (["--no-tap", "--bridge", "br0"], {}, "--bridge.*--no-tap"),
        (["--workers", "3", "--fastpath-port", "6785"], {}, "--fastpath-port 6785.*worker"),
        (["--tap", "m0", "--bridge", "m0"], {}, "--bridge m0.*TAP"),
        (["--bridge", "a-name-of-16-byte"], {}, "1 to 15 bytes"),
        (["--bridge", "br%d"], {}, "1 to 15 bytes"),
        (["--bridge", "br 0"], {}, "'br 0': invalid device name"),
        (["--bridge", "a/b"], {}, "'a/b': invalid device name"),
        (["--bridge", ".."], {}, "invalid device name"),
        (["--tap", ""], {}, "1 to 15 bytes"),
        (["--address", "10.0.0.1/24", "--address", "10.0.0.1/8"], {}, "duplicate"),
        (["--address", "fd00::1/64", "--address", "fd00:0::1/64"], {}, "duplicate"),
        (["--password", "a", "--password-file", "/nonexistent"], {}, "No such file"),
        (["--trusted-subnets", "10.0.0.1"], {}, "prefix length.*CIDR"),
        (["--trusted-subnets", "10.0.0.1/8"], {}, "host bits.*CIDR"),
        (["--key-file", "/nonexistent"], {}, "--key-file /nonexistent: No such file"),
        ([f"--password={n}" for n in range(9)], {}, "at most 8 passwords and keys"),
        (["--password", ""], {}, "password is empty"),
        (["--password-file", "/nonexistent"], {}, "No such file"),
        (["--listen", "host:99999"], {}, "not a port"),
        (["--listen", "[::1"], {}, r"\[ADDR\]:PORT"),
        (["--advertise", "host:0"], {}, "'host:0'.*HOST:PORT"),
        (["--advertise", "224.0.0.1"], {}, "'224.0.0.1'.*dial"),
        (["--mtu", "100"], {}, "1280 to 9000"),
        (["--conn-limit", "0"], {}, "conn-limit 0: .*1"),
        (["--relay-rate", "0"], {}, "relay-rate 0: .*1"),
        (["--degree", "3"], {}, "degree 3: .*4"),
        (["--peer-lease", "14"], {}, "--peer-lease '14': .*14d"),
        (["--peer-lease", "²d"], {}, "--peer-lease '²d': .*14d"),
        (["--peer-lease", ""], {}, "--peer-lease '': .*14d"),
        (["--peer-lease", "59s"], {}, "peer-lease 59.0: .*60 s"),
        (["--offload", "tso,lro"], {}, "--offload 'tso,lro': .*auto, off.*tso, uso"),
        (["--cipher", "aes"], {}, "--cipher 'aes': .*auto.*chacha20"),
        (["--cipher", ""], {}, "--cipher '': .*auto"),
        (["--rekey-after", "5"], {}, "--rekey-after '5': .*2m"),
        (["--rekey-after", "3m"], {}, "rekey-after 180.0: .*120 s"),
        (["--status-addr", "127.0.0.1"], {}, r"port is missing.*\[HOST\]:PORT"),
        (["--status-addr", "6784"], {}, r"port is missing.*\[HOST\]:PORT"),
        (["--metrics", "host:x"], {}, "--metrics 'host:x': 'x' is not a port"),
        (["--metrics", "::1"], {}, "a port is missing"),
        (["--nickname", "x" * 65], {}, "at most 64"),
        (["--nickname", "a\nb"], {}, "control characters"),
        (["--network", ""], {}, "1 to 64"),
        ([":6783"], {}, "HOST or HOST:PORT"),
        (["host:"], {}, "no port after the colon"),
        (["host..example"], {}, "not a host name"),
        (["a b"], {}, "peer 'a b': 'a b' is not a host name"),
        (["300.1.1.1"], {}, "IPv4 address"),
        (["http://foo"], {}, "HOST:PORT.*URL"),
        (["::1:6783"], {}, r"\[::1:6783\] or \[::1\]:6783"),
        (["--", "-x"], {}, "'-x' is not a host name"),
        (["--listen", "a b:1"], {}, "'a b' is not a host name"),
        (["--advertise", "::1:6783"], {}, r"\[::1:6783\] or"),
        (["--status-addr", "300.1.1.1:80"], {}, "IPv4 address"),
        (["x" * 70], {}, "not a host name"),
        (["--network", "caf\udce9"], {}, "UTF-8"),
        (["--password", "caf\udce9"], {}, "UTF-8"),
        (["--config", ""], {}, "--config: .*empty"),
        ([], {"MESHNET_MTU": "big"}, "MESHNET_MTU=big: not a number"),
        ([], {"MESHNET_NO_TAP": "yes"}, "MESHNET_NO_TAP=yes.*1 or 0"),
        ([], {"MESHNET_LOG_LEVEL": "loud"}, "MESHNET_LOG_LEVEL=loud.*debug, info"),
    ],
)
def test_invalid_setting_raises_a_one_line_error(
    arguments: list[str], environment: dict[str, str], match: str
) -> None:
    with pytest.raises(ConfigError, match=match) as caught:
        parse_options(arguments, environment)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    "arguments",
    [
        ["--mtu", "x"],
        ["--unknown"],
        ["--un\nknown"],
        ["--log-level", "loud"],
        ["--advertise=--"],
        ["--state-dir", ""],
        ["--api="],
    ],
)
def test_usage_error_is_one_line_with_status_2(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        parse_options(arguments, {})
    assert caught.value.code == 2
    assert capsys.readouterr().err.count("\n") == 1


def test_misspelt_option_gets_a_suggestion(capsys: pytest.CaptureFixture[str]) -> None:
    for arguments, expected in (
        (["--adress", "10.0.0.1/24"], "--adress (did you mean --address?) "),
        (["host-1", "--mtu", "1300", "host-2", "--nicknam=s3cret"], " (did you mean --nickname?) "),
        (["--xyz"], "--xyz (see"),
    ):
        with pytest.raises(SystemExit):
            parse_options(arguments, {})
        error = capsys.readouterr().err
        assert expected in error
        assert "s3cret" not in error, "the value may be a password"


KEYS = [bytes((number,)) * 32 for number in range(3)]


def secret_file(path: Path, text: str) -> str:
    path.touch(mode=0o600)
    path.write_text(text)
    return str(path)


def key_file(directory: Path, number: int) -> str:
    text = base64.b64encode(KEYS[number]).decode() + "\n"
    return secret_file(directory / f"key{number}", text)


def test_secrets_keep_their_command_line_order(tmp_path: Path) -> None:
    word = secret_file(tmp_path / "word", "from file\n")
    key = key_file(tmp_path, 1)
    options = ["--password", "one", "--key-file", key, "--password-file", word, "--password", "two"]
    config = parse_options(options, {}).mesh
    assert (config.password, config.psk) == ("one", None)
    assert config.also_accept == (KEYS[1], "from file", "two")
    config = parse_options(options[2:], {}).mesh
    assert (config.password, config.psk) == (None, KEYS[1])
    assert config.also_accept == ("from file", "two")


def test_secrets_keep_file_order_and_a_later_source_replaces_all(
    tmp_path: Path,
) -> None:
    first, second = key_file(tmp_path, 1), key_file(tmp_path, 2)
    text = f'key-file = ["{first}", "{second}"]\npassword = ["a", "b"]\n'
    file = write(tmp_path, text)
    config = parse_options(["--config", file], {}).mesh
    assert (config.psk, config.also_accept) == (KEYS[1], (KEYS[2], "a", "b"))
    environment = {"MESHNET_CONFIG": file, "MESHNET_KEY_FILE": f"{second},{first}"}
    config = parse_options([], environment).mesh
    assert (config.psk, config.also_accept) == (KEYS[2], (KEYS[1],))
    config = parse_options(["--password", "line"], environment).mesh
    assert (config.password, config.also_accept) == ("line", ())


def test_trusted_subnets_are_repeatable_and_comma_separated() -> None:
    options = ["--trusted-subnets", "10.0.0.0/8,fd00::/8", "--trusted-subnets", "192.0.2.0/24"]
    assert parse_options(options, {}).mesh.trusted_subnets == (
        "10.0.0.0/8",
        "fd00::/8",
        "192.0.2.0/24",
    )
    environment = {"MESHNET_TRUSTED_SUBNETS": "10.0.0.0/8,fd00::/8"}
    assert parse_options([], environment).mesh.trusted_subnets == ("10.0.0.0/8", "fd00::/8")


@pytest.mark.parametrize("option", ["--password-file", "--key-file"])
def test_group_readable_secret_file_is_rejected(tmp_path: Path, option: str) -> None:
    path = tmp_path / "secret"
    secret_file(path, "secret\n")
    path.chmod(0o640)
    with pytest.raises(ConfigError, match=f"{option} .*chmod 600") as caught:
        parse_options([option, str(path)], {})
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("text", ["not base64!", "c2hvcnQ=", "password"])
def test_invalid_key_is_rejected(tmp_path: Path, text: str) -> None:
    path = secret_file(tmp_path / "key", text + "\n")
    with pytest.raises(ConfigError, match="meshnet genkey"):
        parse_options(["--key-file", path], {})


def test_password_is_the_first_line_of_its_file(tmp_path: Path) -> None:
    path = tmp_path / "password"
    secret_file(path, "s3cret with spaces\nsecond line\n")
    assert parse_options(["--password-file", str(path)], {}).mesh.password == "s3cret with spaces"


def test_repeatable_option_replaces_all_environment_values() -> None:
    config = parse_options(["--address", "10.0.0.1/24"], {"MESHNET_ADDRESS": "10.9.9.9/24"})
    assert [str(address) for address in config.addresses] == ["10.0.0.1/24"]


def test_command_line_secret_replaces_environment_password(tmp_path: Path) -> None:
    path = tmp_path / "password"
    secret_file(path, "file\n")
    options = ["--password-file", str(path)]
    assert parse_options(options, {"MESHNET_PASSWORD": "env"}).mesh.password == "file"


def test_misspelt_variables_are_reported() -> None:
    environment = {
        "MESHNET_PASSWORD_FLE": "x",
        "MESHNET_LOGLEVEL": "debug",
        "MESHNET_PEER": "host-b",
        "MESHNET_IMAGE": "unrelated",
        "MESHNET_MTU": "1300",
        "PATH": "/bin",
    }
    assert parse_options([], environment).ignored_variables == (
        "MESHNET_LOGLEVEL (did you mean MESHNET_LOG_LEVEL?)",
        "MESHNET_PASSWORD_FLE (did you mean MESHNET_PASSWORD_FILE?)",
        "MESHNET_PEER (did you mean MESHNET_PEERS?)",
    )


def test_kubernetes_service_variables_are_ignored() -> None:
    """The variables of a pod next to the services `meshnet` (6783) and `meshnet-status`."""
    environment = {
        "MESHNET_SERVICE_HOST": "10.96.0.7",
        "MESHNET_SERVICE_PORT": "6783",
        "MESHNET_SERVICE_PORT_LISTEN": "6783",
        "MESHNET_PORT": "tcp://10.96.0.7:6783",
        "MESHNET_PORT_6783_TCP": "tcp://10.96.0.7:6783",
        "MESHNET_PORT_6783_TCP_PROTO": "tcp",
        "MESHNET_PORT_6783_TCP_PORT": "6783",
        "MESHNET_PORT_6783_TCP_ADDR": "10.96.0.7",
        "MESHNET_PORT_6783_UDP": "udp://10.96.0.7:6783",
        "MESHNET_STATUS_SERVICE_HOST": "10.96.0.8",
        "MESHNET_STATUS_PORT": "tcp://10.96.0.8:6784",
    }
    assert parse_options([], environment) == parse_options([], {})


def test_status_and_metrics_addresses_are_independent() -> None:
    settings = parse_options(["--status-addr", ":6784", "--metrics", "[::1]:9100"], {}).settings
    assert (settings[status.ADDRESS], settings[metrics.ADDRESS]) == (("", 6784), ("::1", 9100))
    settings = parse_options([], {"MESHNET_METRICS": "127.0.0.1:9100"}).settings
    assert (settings[status.ADDRESS], settings[metrics.ADDRESS]) == (None, ("127.0.0.1", 9100))


def test_empty_variable_counts_as_unset() -> None:
    assert parse_options([], {"MESHNET_STATE_DIR": ""}).state_dir != Path()


def test_repr_omits_secrets() -> None:
    assert "s3cret" not in repr(parse_options(["--password", "s3cret"], {}))


def test_empty_password_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "password"
    secret_file(path, "\n")
    with pytest.raises(ConfigError, match="is empty"):
        parse_options(["--password-file", str(path)], {})


TOML = """
nickname = "file"
network = "file-net"
log-level = "debug"
mtu = 1400
no-discovery = true
peers = ["host-b", "host-c:1"]
address = "10.0.0.1/24"
password-file = "/nonexistent"
"""


def write(tmp_path: Path, text: str) -> str:
    return secret_file(tmp_path / "meshnet.toml", text)


def test_environment_and_command_line_override_the_file(tmp_path: Path) -> None:
    file = write(tmp_path, TOML)
    environment = {"MESHNET_CONFIG": file, "MESHNET_NETWORK": "env-net", "MESHNET_MTU": "1300"}
    config = parse_options(["--mtu", "1290", "--password", "line"], environment)
    assert (config.mesh.nickname, config.mesh.network, config.mesh.mtu) == ("file", "env-net", 1290)
    assert (config.log_level, config.mesh.discovery) == ("debug", False)
    assert config.mesh.peers == ("host-b", "host-c:1")
    assert [str(address) for address in config.addresses] == ["10.0.0.1/24"]
    assert config.mesh.password == "line"


@pytest.mark.parametrize(
    ("text", "match"),
    [
        ("nikname = 'x'", "'nikname'.*did you mean nickname"),
        ("mtu = 'big'", "mtu = 'big'.*integer"),
        ("mtu = true", "integer"),
        ("state-dir = ''", "state-dir.*empty"),
        ("no-tap = 1", "true or false"),
        ("peers = [1]", "list of strings"),
        ("nickname = 3", "expected a string"),
        ("log-level = 'loud'", "'loud'.*debug, info"),
        ("nickname =", "meshnet.toml: line 1: .*end of the file: Invalid value$"),
        ("password = abc", "meshnet.toml: line 1: .*column 12: Invalid value; [^:]* quotes$"),
        ("accept-routes = 192.168.1.0/24", "column 24.*quotes$"),
        ("peers = ['a', host-b]", "quotes$"),
        ("nickname = \u201cx\u201d", "quote \u201c"),
        ("mtu =\u00a01400", "U\\+00A0"),
        ("no-tap = True", "lower case$"),
        ("nickname = my host", "quotes$"),
        ("peers = [\n  'a',\n  host-b,\n]", "line 3:.*quotes$"),
        ("peers = [\n  192.0.2.1,\n]", "line 2:.*quotes$"),
        ("peers = ['a' 'b']", "comma or ]$"),
        ("mtu = 1400\nmtu = 1_400\n", "overwrite a value$"),
        pytest.param('a = "' + '\\"' * 200_000 + "\n", "line 1: [^;]*$", id="unterminated"),
        ("address = 10.32.0.1/12", "line 1: .* column"),
        ("bridge = 'br0'\nbridge = 'br0'\n", "line 2:.*overwrite"),
        ("bridge = 'br0'\nbridge = 'br0'", "line 2:.*overwrite"),
        ("workers = 2\n[workers]\n", "line 2:.*overwrite"),
        ("mtu = 1400\npeers = ['a'\nbridge = 'br0'", "line 3:.*Unclosed array"),
        ("mtu = 1400\npeers = ['a'\n", "line 2:.*end of the file: Unclosed array"),
        ("dns = { ttl = 1\nmtu = 1400\n", "line 1:.*closing }"),
        ("```toml\nmtu = 1400\n```\n", "line 1: .*Markdown fence$"),
        ("config = 'x'", "unknown option 'config';"),
        ("metrics = true", 'metrics = "127.0.0.1:6782"$'),
        ("[node]", "unknown section 'node'"),
        (r"password-file = '/etc/a\u0000'".replace("'", '"'), "NUL"),
        (r"peers = ['a\u0000']".replace("'", '"'), "NUL"),
        ("mtu = " + "1" * 5000, "too long"),
        ("mtu = " + "[" * 5000, "nested too deeply"),
    ],
)
def test_invalid_file_raises_a_one_line_error(tmp_path: Path, text: str, match: str) -> None:
    with pytest.raises(ConfigError, match=match) as caught:
        parse_options(["--config", write(tmp_path, text)], {})
    assert "\n" not in str(caught.value)


def test_world_readable_file_with_a_password_is_rejected(tmp_path: Path) -> None:
    for text, is_rejected in (("password = 'a'", True), ("password-file = '/nonexistent'", False)):
        file = write(tmp_path, text)
        Path(file).chmod(0o644)
        match = "chmod 600" if is_rejected else "/nonexistent: No such file"
        with pytest.raises(ConfigError, match=match):
            parse_options(["--config", file], {})


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ([], "password = {s3cret = 's3cret'}"),
        ([], "password = ['s3cret', 1]"),
        (["--password", "s3cret\udcff"], ""),
        (["--password", "a", "--password", "s3cret\udcff"], ""),
    ],
    ids=["table", "mixed list", "not UTF-8", "second not UTF-8"],
)
def test_password_error_omits_the_password(tmp_path: Path, arguments: list[str], text: str) -> None:
    # The error message is logged.
    with pytest.raises(ConfigError, match="password") as caught:
        parse_options([*arguments, "--config", write(tmp_path, text)], {})
    assert "s3cret" not in str(caught.value)


def test_missing_file_is_reported() -> None:
    with pytest.raises(ConfigError, match="--config /nonexistent: No such file"):
        parse_options(["--config", "/nonexistent"], {})


@pytest.mark.parametrize(
    ("text", "lease_s"), [("14d", 1209600.0), ("36h", 129600.0), ("90m", 5400.0), ("never", None)]
)
def test_lease_is_a_duration_or_never(text: str, lease_s: float | None) -> None:
    assert parse_options(["--peer-lease", text], {}).mesh.peer_lease_s == lease_s


def test_ciphers_keep_their_order_and_default_to_auto() -> None:
    both = parse_options(["--cipher", "aegis-128l,chacha20-poly1305"], {})
    assert both.mesh.ciphers == (CipherId.AEGIS_128L, CipherId.CHACHA20_POLY1305)
    assert parse_options([], {}).mesh.ciphers is None


def test_rekey_interval_is_configurable() -> None:
    assert parse_options(["--rekey-after", "30s"], {}).mesh.rekey_after_s == 30.0


@pytest.mark.parametrize(
    ("option", "is_on"),
    [("--filter-ping=false", False), ("--filter-ping=TRUE", True), ("--filter-ping", True)],
)
def test_a_switch_on_the_command_line_overrides_the_file(tmp_path, option, is_on):
    file = write(tmp_path, f"filter-ping = {str(not is_on).lower()}")
    config = parse_options(["--config", file, option, "host-b"], {})
    assert (config.settings[FILTER_PING], config.mesh.peers) == (is_on, ("host-b",))


@pytest.mark.parametrize("form", ['"{}"', "# for host-b\n{}", "export MESHNET_TOKEN='{}'"])
def test_a_token_file_may_have_quotes_a_comment_or_an_assignment(tmp_path, form):
    token = Token(bytes(32), bytes(range(32)))
    (file := tmp_path / "token").write_text(form.format(format_token(token)))
    file.chmod(0o600)
    assert parse_token(parse_options(["--token-file", str(file)], {}).mesh.token) == token
