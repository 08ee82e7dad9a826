"""The limits, the allow-list and the file handling of `meshnet report --bundle`."""

import errno
import io
import json
import os
import tarfile

import pytest
from click.testing import CliRunner

from meshnet.__main__ import cli
from meshnet.errors import ConfigError
from meshnet.linux.firewall import iptables
from meshnet.node import bug_report
from meshnet.node.bug_report import Part, run_limited
from meshnet.wire.tokens import Token, format_owner, format_recovery_key, format_token


@pytest.fixture
def outputs(monkeypatch, tmp_path):
    """Replace all programs with a map from the end of a command line to its result."""
    found = {}

    def run(*command):
        line = " ".join(command)
        return next((part for end, part in found.items() if line.endswith(end)), Part("", "absent"))

    monkeypatch.setattr(bug_report, "run_limited", run)
    monkeypatch.setattr(iptables, "is_legacy_in_use", lambda _version: False)
    monkeypatch.setenv("MESHNET_CONFIG", str(tmp_path / "meshnet.toml"))
    monkeypatch.chdir(tmp_path)
    return found


def run_bundle(*arguments):
    return CliRunner().invoke(cli, ["report", "--bundle", *arguments])


def collect_files(*arguments):
    result = run_bundle("-", *arguments)
    assert result.exit_code == 0, result.stderr
    with tarfile.open(fileobj=io.BytesIO(result.stdout_bytes)) as archive:
        return {
            member.name.partition("/")[2]: archive.extractfile(member).read().decode()
            for member in archive
        }


@pytest.mark.parametrize("script", ["exec sleep 600", "exec sleep 600 >&- 2>&-"])
def test_hung_program_is_killed(monkeypatch, script):
    monkeypatch.setattr(bug_report, "TIMEOUT_S", 0.2)
    assert run_limited("sh", "-c", script).reason


@pytest.mark.parametrize("script", ["exec yes", "exec yes >&2"])
def test_endless_output_is_truncated(monkeypatch, script):
    monkeypatch.setattr(bug_report, "MAX_PART_BYTES", 1000)
    text, reason = run_limited("sh", "-c", script)
    assert len(text) == (0 if ">" in script else 1000)
    assert "1000" in reason


def test_failed_program_has_a_reason_and_keeps_its_output():
    assert run_limited("echo", "text") == Part("text\n")
    assert run_limited("sh", "-c", "echo text; echo why >&2; exit 1") == Part("text\n", "why\n")
    assert run_limited("false").reason
    assert run_limited("no-such-program").reason


def test_file_is_private_and_lists_unavailable_parts(outputs, tmp_path):
    result = run_bundle("bundle.tar.gz", "--json")
    parts = json.loads(result.stdout)["parts"]
    assert (parts["versions.json"], parts["report.json"]) == ("ok", "unavailable: absent")
    assert all(name in result.stderr for name in parts)
    [file] = tmp_path.iterdir()
    assert file.stat().st_mode & 0o777 == 0o600
    with tarfile.open(file) as archive:
        assert json.load(archive.extractfile("meshnet-report/index.json")) == parts


def test_full_disk_leaves_no_file(outputs, tmp_path, monkeypatch):
    def fail(_descriptor):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", fail)
    assert isinstance(run_bundle("bundle.tar.gz").exception, ConfigError)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("name", ["existing", "link", "missing/bundle", ""])
def test_unusable_path_is_refused_before_collecting(outputs, tmp_path, name):
    (tmp_path / "existing").write_text("kept")
    (tmp_path / "link").symlink_to("target")
    result = run_bundle(name)
    assert (type(result.exception), result.stderr) == (ConfigError, "")
    assert (tmp_path / "existing").read_text() == "kept"


@pytest.mark.parametrize("arguments", [("file", "--host", "other"), ("-", "--json")])
def test_conflicting_options_are_refused(outputs, arguments):
    assert run_bundle(*arguments).exit_code == 2


def test_configuration_has_only_the_values_of_public_settings(outputs, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNET_NICKNAME", "hidden")
    (tmp_path / "meshnet.toml").write_text(
        'logLevel = "debug"  # hidden\nPASSWORD = ["hidden"]\npasword = "hidden"\n'
        'peers = ["host-2", {password = "hidden"}]\napi-server = "https://user:hidden@host"\n'
        'owner = "hidden"\ntoken = "hidden"\n[dns]\nttl = 5\n[custom]\nnickname = "hidden"\n'
    )
    text = collect_files()["configuration.json"]
    assert "hidden" not in text
    settings, variables = json.loads(text).values()
    assert (settings["logLevel"], settings["peers"][0]) == ("debug", "host-2")
    assert settings["dns"] == {"ttl": 5}
    assert "pasword" in settings
    assert "MESHNET_NICKNAME" in variables


def test_malformed_configuration_is_not_quoted(outputs, tmp_path):
    (tmp_path / "meshnet.toml").write_text("password = hidden\n")
    files = collect_files()
    assert "line 1" in json.loads(files["index.json"])["configuration.json"]
    assert "hidden" not in str(files)


def test_credentials_are_removed_from_output_and_reasons(outputs):
    seed = bytes(range(32))
    secrets = [format_token(Token(seed, seed)), format_recovery_key(seed), format_owner(seed)]
    text = " ".join([*secrets, *map(str.upper, secrets)])
    outputs["meshnet.service"] = Part(f"logged {text}", text)
    files = collect_files()
    assert files["journal.txt"].startswith("logged")
    assert not [each for each in secrets if each[-20:] in str(files).lower()]


def test_only_meshnets_firewall_rules_are_collected(outputs):
    ours = "-P FORWARD DROP\n-A FORWARD -i meshbr0 -m comment --comment meshnet -j ACCEPT\n"
    outputs["list tables"] = Part("table ip filter\ntable ip meshnet_out_meshbr0\n")
    outputs["ip filter"] = Part("foreign")
    outputs["ip meshnet_out_meshbr0"] = Part("rules")
    outputs["-S FORWARD"] = Part(f"{ours}-A FORWARD -m comment --comment foreign -j DROP\n")
    files = collect_files()
    assert files["nftables/ip-meshnet_out_meshbr0.txt"] == "rules"
    assert files["iptables/ipv4-nft.txt"] == ours
    assert "foreign" not in str(files)


def test_policies_and_services_are_requested_only_from_a_responsive_node(outputs):
    outputs |= {"policy show --api=sock": Part("policy"), "service ls --api=sock": Part("service")}
    assert not {"policies.txt", "services.txt"} & set(collect_files("--api=sock"))
    outputs["report --api=sock"] = Part("{}")
    files = collect_files("--api=sock")
    assert (files["policies.txt"], files["services.txt"]) == ("policy", "service")


def test_log_file_is_listed_only_if_it_exists(outputs, tmp_path, monkeypatch):
    monkeypatch.setattr(bug_report.paths, "LOG", tmp_path / "log")
    assert "log.txt" not in json.loads(collect_files()["index.json"])
    (tmp_path / "log").touch()
    assert "log.txt" in json.loads(collect_files()["index.json"])


@pytest.mark.parametrize("uid", [0, 1000])
def test_only_an_unprivileged_user_is_advised_to_use_root(outputs, monkeypatch, uid):
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    assert ("as root" in run_bundle("bundle.tar.gz").stderr.splitlines()[-1]) == (uid != 0)


@pytest.mark.parametrize("is_packaged", [False, True])
def test_only_a_packaged_command_reports_the_package_version(outputs, monkeypatch, is_packaged):
    monkeypatch.setattr(bug_report.paths, "IS_PACKAGED", is_packaged)
    outputs["dpkg-query -W meshnet"] = Part("meshnet\t1.0-1\n")
    assert ("package.txt" in collect_files()) == is_packaged
