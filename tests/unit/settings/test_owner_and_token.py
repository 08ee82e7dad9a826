"""The settings of a locked mesh, whose token must appear in no argument and no message."""

import pytest

from meshnet import generate_recovery_key
from meshnet.errors import ConfigError
from meshnet.features.kubernetes.manifest_options import convert_node_options
from meshnet.node.install.check_config import check_config
from meshnet.node.pod.environment import build_environment
from meshnet.store.owner import write_owner
from meshnet.store.state import FileState
from meshnet.wire.tokens import Token, format_token, parse_owner
from support.settings import parse_options

KEY = generate_recovery_key()
TOKEN, OTHER_TOKEN = (format_token(Token(parse_owner(KEY.owner), bytes([n]) * 32)) for n in (1, 2))


@pytest.fixture
def save(tmp_path):
    def save_file(text, encoding="utf-8", name="token"):
        (path := tmp_path / name).write_bytes(text.encode(encoding))
        path.chmod(0o600)
        return str(path)

    return save_file


def test_the_owner_is_an_option_a_variable_and_a_key(save):
    file = save(f'owner = "{KEY.owner}"')
    for config in (
        parse_options(["--owner", KEY.owner], {}),
        parse_options([], {"MESHNET_OWNER": KEY.owner}),
        parse_options(["--config", file], {}),
    ):
        assert config.mesh.owner == KEY.owner
        assert not config.mesh.is_open


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "text", ["{}", "{}\r\n", "\n \r\n  {} \nignored\n", "echo {} | meshnet install a\n"]
)
def test_a_token_file_works_as_editors_save_it(save, text, encoding):
    config = parse_options(["--token-file", save(text.format(TOKEN), encoding)], {})
    assert config.mesh.parse_owner() == parse_owner(KEY.owner)
    assert TOKEN not in repr(config)


def test_a_later_source_replaces_the_token_and_keeps_the_password(save):
    file = save('token-file = "/nonexistent"\npassword = "kept"', name="meshnet.toml")
    variables = {"MESHNET_TOKEN": TOKEN, "MESHNET_CONFIG": file}
    assert parse_options([], variables).mesh.token == TOKEN
    mesh = parse_options(["--token-file", save(OTHER_TOKEN)], variables).mesh
    assert (mesh.token, mesh.password) == (OTHER_TOKEN, "kept")
    with pytest.raises(ConfigError):
        parse_options([], variables | {"MESHNET_TOKEN_FILE": save(TOKEN)})


@pytest.mark.parametrize(
    "arguments",
    [["--token", TOKEN], [f"--token={TOKEN}"], ["--token-file", TOKEN], [TOKEN], [KEY.secret]],
    ids=range(5),
)
def test_a_credential_is_refused_as_an_argument(arguments, capsys):
    with pytest.raises(SystemExit) as raised:
        parse_options(arguments, {})
    assert raised.value.code == 2
    assert arguments[-1][-20:] not in capsys.readouterr().err


@pytest.mark.parametrize(
    "variables",
    [
        {"MESHNET_TOKEN": TOKEN[:-1]},
        {"MESHNET_OWNER": KEY.secret},
        {"MESHNET_OWNER": generate_recovery_key().owner, "MESHNET_TOKEN": TOKEN},
    ],
)
def test_an_invalid_value_is_refused_without_being_quoted(variables):
    with pytest.raises(ConfigError) as raised:
        parse_options([], variables)
    assert not any(value[20:40] in str(raised.value) for value in variables.values())


@pytest.mark.parametrize("option", ["--owner", "--token-file"])
def test_an_unset_shell_variable_does_not_open_the_network(option):
    with pytest.raises(ConfigError):
        parse_options([option, ""], {})


def test_check_config_hides_the_token_and_knows_a_locked_state(tmp_path, save):
    file = tmp_path / "meshnet.toml"
    file.write_text(f'state-dir = "{tmp_path}/state"')
    checked = check_config(file, [], {"MESHNET_TOKEN": TOKEN})
    assert not checked["warnings"]
    assert TOKEN not in str(checked)
    with pytest.raises(ConfigError):
        check_config(file, [], {})
    with FileState(tmp_path / "state") as state:
        state.keep_owner(parse_owner(KEY.owner))
    assert not check_config(file, [], {})["warnings"]


def test_the_kubernetes_add_on_rejects_an_owner_and_a_token(save):
    for name, value in (("OWNER", KEY.owner), ("TOKEN", TOKEN), ("TOKEN_FILE", save(TOKEN))):
        with pytest.raises(ConfigError, match="locked mesh"):
            build_environment([], {"MESHNET_KUBERNETES_NODE": "a", f"MESHNET_{name}": value})
    for option in (f"--owner={KEY.owner}", "--token-file=token"):
        with pytest.raises(ConfigError, match="locked mesh"):
            convert_node_options([option])


@pytest.mark.parametrize("option", ["--token-file", "--password-file", "--key-file"])
def test_only_a_locked_node_starts_without_a_deleted_secret(option, tmp_path):
    arguments = [option, str(tmp_path / "deleted"), "--state-dir", str(tmp_path)]
    with pytest.raises(ConfigError):
        parse_options(arguments, {})
    write_owner(tmp_path, parse_owner(KEY.owner))
    assert parse_options(arguments, {}).warnings == ()
