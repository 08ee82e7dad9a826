"""The library's messages name its arguments, while those of a node name its options."""

import ast
import asyncio
import re
import socket
import subprocess
import sys

import pytest
from attrs import fields_dict

from meshnet import Mesh, MeshConfig
from meshnet._util import option_names
from meshnet._util.option_names import adapt_options
from meshnet.errors import ApiError, ConfigError
from meshnet.testing import MemoryPort
from meshnet.troubles import Trouble
from support.local_mesh import local_mesh
from support.polling import until
from support.tree import ROOT

# The modules whose messages reach a program, relative to `meshnet/`.
LIBRARY = re.compile(
    r"(aio|core|crdt|ovs|store|sync|tap|vxlan|wire|linux/fastpath)/.*"
    r"|(errors|fastpath|troubles|linux/(addresses|bridge|plaintext_guard))\.py"
    r"|features/(ipam/addresses|dns/names|endpoints/endpoints|services/library"
    r"|policy/native/(policies|plan)|programs/(calls|overlay|peer))\.py"
)
OPTION = re.compile(r"(?<![\w-])--[a-z][a-z-]+")
# These are not a program's own settings: a command's in backticks, and those of other nodes.
EXEMPT = re.compile(
    r"`[^`]*`|^meshnet .*|^evict --keep-invitation$|one of its nodes with --address auto"
)


@pytest.fixture(autouse=True)
def _run_as_program(monkeypatch):
    monkeypatch.setattr(option_names, "names_options", False)


def iter_messages():
    """Yield the path and the text of each string in the library, except for docstrings."""
    package = ROOT / "meshnet"
    for path in sorted(package.rglob("*.py")):
        name = path.relative_to(package).as_posix()
        if not LIBRARY.fullmatch(name) or "--" not in (source := path.read_text("utf-8")):
            continue
        nodes = list(ast.walk(ast.parse(source)))
        skipped = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.JoinedStr):
                skipped.update(node.values)
                yield (
                    name,
                    "".join(
                        getattr(p, "value", "") if isinstance(p, ast.Constant) else "X"
                        for p in node.values
                    ),
                )
            elif (
                isinstance(node, ast.Constant)
                and node not in skipped
                and isinstance(node.value, str)
            ):
                yield name, node.value


def test_every_option_in_a_message_of_the_library_has_a_library_term():
    messages = [(path, text) for path, text in iter_messages() if OPTION.search(text)]
    assert len(messages) > 50
    adapted = [(path, adapt_options(text)) for path, text in messages]
    assert [each for each in adapted if OPTION.search(EXEMPT.sub("", each[1]))] == []


def test_library_terms_name_existing_arguments():
    terms = " ".join(option_names._LIBRARY_TERMS.values())
    assert set(re.findall(r"MeshConfig\.(\w+)", terms)) <= fields_dict(MeshConfig).keys()


@pytest.mark.parametrize(
    "name", ["conn_limit", "relay_mbps", "rekey_after_s", "peer_lease_s", "ephemeral_lease_s"]
)
def test_invalid_limit_is_named_as_its_argument(name):
    with pytest.raises(ConfigError, match=name):
        MeshConfig(**{name: 0})


def test_commands_values_and_the_errors_of_a_node_stay_unchanged():
    for text in ("run `meshnet install --mtu 1300`", "invalid peer '--mtu'", "see a--mtu, --mtux"):
        assert str(ConfigError(text)) == text
    assert str(ApiError("set --mtu")) == "set --mtu"


def test_log_and_reports_name_arguments(caplog):
    async def test(port, other_port):
        async with (
            local_mesh(port=port, mtu=1300) as one,
            local_mesh(one, port=other_port) as other,
            local_mesh(one, network="other") as stranger,
        ):
            await other.wait_connected(timeout_s=30)
            await until(lambda: "MeshConfig.network" in str(stranger.targets()))
            with pytest.raises(TimeoutError, match=r"MeshConfig\.network"):
                await stranger.wait_connected(timeout_s=0.01)
            explanations = other.explain(one.name), stranger.explain_address(one.address)
            assert "MeshConfig.mtu" in str(explanations)
            assert not OPTION.findall(str((explanations, other.report(), stranger.report())))

    with MemoryPort() as port, MemoryPort() as other_port:
        asyncio.run(test(port, other_port))
    assert "MeshConfig.mtu" in caplog.text
    assert not OPTION.findall(caplog.text)


def test_only_the_troubles_of_the_library_are_adapted():
    mesh, trouble = Mesh(), Trouble("ours", "the port is in use", advice="Change --listen.")
    mesh.troubles.tell("application", [trouble])
    assert mesh.troubles.current() == [trouble]
    mesh.troubles.follow("mesh.state", lambda: [trouble])
    assert mesh.troubles.current()[1].advice == "Change MeshConfig.listen."


@pytest.mark.skipif(sys.platform != "linux", reason="a node needs Linux")
def test_only_a_node_and_the_command_name_options(tmp_path):
    def read_error(*arguments):
        done = subprocess.run(
            [sys.executable, *arguments],
            capture_output=True,
            text=True,
            cwd=ROOT,
            timeout=60,
            check=False,
        )
        return done.stderr.splitlines()[-1]

    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        program = f"import meshnet.sync; meshnet.sync.Mesh(meshnet.MeshConfig(listen={address!r}))"
        assert "MeshConfig.listen" in read_error("-c", program)
    options = "--conn-limit=0", "--no-tap", f"--state-dir={tmp_path}", f"--api={tmp_path}/api"
    assert "--conn-limit" in read_error("-m", "meshnet.node", *options)
    script = "from meshnet.__main__ import main; main()"
    assert "--conn-limit" in read_error("-c", script, "check-config", *options)
