"""An option's declaration alone determines its help, its handling in a pod and its destination."""

import attrs
import pytest
from click.testing import CliRunner

from meshnet import MeshConfig
from meshnet.aio.engine_config import build_engine_config
from meshnet.errors import ConfigError
from meshnet.features import load
from meshnet.features.kubernetes import NODE_NAME
from meshnet.features.kubernetes.manifest_options import convert_node_options
from meshnet.node import command
from meshnet.node.pod.environment import build_environment
from meshnet.settings import core, sources
from meshnet.settings.options import parse_options
from meshnet.settings.setting import Setting


def declare(monkeypatch, *after_conn_limit: Setting) -> None:
    position = core.CORE.index(core.CONN_LIMIT) + 1
    table = (*core.CORE[:position], *after_conn_limit, *core.CORE[position:])
    monkeypatch.setattr(sources, "CORE", table)
    monkeypatch.setattr(command, "CORE", table)


def test_help_lists_an_option_after_the_one_declared_before_it(monkeypatch) -> None:
    declare(monkeypatch, Setting("max-peers", 100, "warn above this number"))
    lines = CliRunner().invoke(command.node, ["--help"]).output.splitlines()
    options = [line.split()[0] for line in lines if line.startswith("  --")]
    assert options[options.index("--conn-limit") + 1] == "--max-peers"
    declared = {each.option for each in sources.collect_settings(load())}
    # click caches the spellings of --help from the command's first parent, which may add -h.
    listed = [each for each in options if each != "--help"]
    assert sorted(listed) == sorted(declared - {core.PEERS.option, core.TOKEN.option})


def test_manifest_refuses_an_option_with_the_declared_reason(monkeypatch) -> None:
    declare(monkeypatch, Setting("max-peers", 100, "limit", pod_refusal="the cluster decides"))
    with pytest.raises(ConfigError, match="the cluster decides"):
        convert_node_options(["--max-peers", "5"])


@pytest.mark.parametrize(("arguments", "expected"), [([], 7), (["--max-peers", "5"], 5)])
def test_pod_applies_the_declared_default(monkeypatch, arguments, expected) -> None:
    declare(monkeypatch, max_peers := Setting("max-peers", 100, "limit", pod_default="7"))
    environment = build_environment(arguments, {NODE_NAME.variable: "node"})
    assert environment.config.settings[max_peers] == expected


def test_every_field_of_the_library_has_an_option_that_reloads_alike() -> None:
    by_field = {each.config_field: each for each in core.CORE if each.config_field}
    fields = attrs.fields_dict(MeshConfig)
    assert by_field.keys() == fields.keys() - {"password", "psk", "also_accept", "token"}
    for name, setting in by_field.items():
        assert setting.is_live == fields[name].metadata.get("is_reloadable", False), name


def test_values_reach_the_engine() -> None:
    arguments = ["--conn-limit=9", "--no-discovery", "--force-tcp", "--trusted-subnets=10.1.0.0/16"]
    config = parse_options(arguments, {}).mesh
    engine = build_engine_config(config, None, (bytes(32),), ("127.0.0.1", 1))
    assert (engine.conn_limit, engine.discovery, engine.force_tcp) == (9, False, True)
    assert engine.trusted_subnets == config.subnets()
