"""Static checks of the systemd unit, the Containerfile and the README in deploy/."""

import configparser
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from meshnet.node.install import paths
from meshnet.settings.options import EXIT_USAGE
from meshnet.settings.paths import default_api_path
from support.interpreter import PYTHON_VERSION, read_archives
from support.requirements import list_requirements
from support.settings import parse_options
from support.tree import ROOT

UNIT = ROOT / "deploy" / "meshnet.service"
CONTAINERFILE = ROOT / "deploy" / "Containerfile"
# containers-common: Containerfile(5).
INSTRUCTION = re.compile(
    "FROM|RUN|COPY|ENV|VOLUME|EXPOSE|STOPSIGNAL|HEALTHCHECK|ENTRYPOINT|CMD|USER|WORKDIR|ARG"
)


def service() -> configparser.SectionProxy:
    parser = configparser.RawConfigParser(strict=False)
    parser.optionxform = str  # type: ignore[assignment,method-assign]
    parser.read(UNIT, encoding="utf-8")
    return parser["Service"]


def test_unit_passes_systemd_analyze_verify(tmp_path: Path) -> None:
    analyze = shutil.which("systemd-analyze")
    if analyze is None:
        pytest.skip("systemd-analyze is not installed")
    # systemd-analyze requires the interpreter to exist, so substitute the current one.
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text().replace("/opt/meshnet/bin/python", sys.executable))
    done = subprocess.run([analyze, "verify", unit], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_unit_restarts_the_node_without_limit() -> None:
    """By default, systemd gives up after five starts in ten seconds, as when the network is
    down."""
    unit = UNIT.read_text(encoding="utf-8")
    assert "StartLimitIntervalSec=0" in unit.split("[Service]")[0].splitlines()
    assert service()["Restart"] == "on-failure"
    assert service()["RestartPreventExitStatus"] == str(EXIT_USAGE)


def test_unit_uses_the_installed_paths() -> None:
    assert service()["ExecStart"].split()[0] == str(paths.PYTHON)
    assert service()["ExecStart"].split()[-1].replace("%E", "/etc") == str(paths.SETTINGS)


def test_unit_grants_only_the_required_capabilities_and_directories() -> None:
    unit = service()
    assert unit["ExecStart"].split()[1:3] == ["-m", "meshnet.node"]
    assert unit["Type"] == "notify"
    assert unit["CapabilityBoundingSet"] == unit["AmbientCapabilities"]
    assert set(unit["AmbientCapabilities"].split()) == {
        "CAP_BPF",
        "CAP_NET_ADMIN",
        "CAP_NET_BIND_SERVICE",
        "CAP_NET_RAW",
    }
    directories = {"%S": "/var/lib", "%t": "/run"}
    environment = dict(pair.split("=") for pair in unit["Environment"].split())
    for short, path in directories.items():
        environment = {key: value.replace(short, path) for key, value in environment.items()}
    config = parse_options([], environment)
    assert config.state_dir == Path("/var/lib") / unit["StateDirectory"]
    assert config.api.parent == Path("/run") / unit["RuntimeDirectory"]
    if default_api_path().is_relative_to("/run/meshnet"):
        assert config.api == default_api_path()


def test_unit_allows_writing_accept_ra() -> None:
    """`ProtectKernelTunables` makes /proc/sys read-only, and the node would only log a warning."""
    sysctl = Path("/proc/sys/net/ipv6/conf/mesh0/accept_ra")
    unit = service()
    writable = [Path(path.lstrip("-")) for path in unit.get("ReadWritePaths", "").split()]
    assert unit["ProtectKernelTunables"] == "no" or set(writable) & set(sysctl.parents)


def instructions() -> list[tuple[str, str]]:
    """Return the Containerfile's (instruction, arguments) pairs, with continuation lines joined."""
    text = re.sub(r"^\s*#.*\n", "", CONTAINERFILE.read_text(), flags=re.M)
    lines = [line for line in text.replace("\\\n", " ").splitlines() if line.strip()]
    return [(line.split(None, 1)[0], line.split(None, 1)[1]) for line in lines]


def test_containerfile_has_valid_instructions_and_sources() -> None:
    rows = instructions()
    assert all(INSTRUCTION.fullmatch(name) for name, _ in rows)
    assert next(name for name, _ in rows if name != "ARG") == "FROM"
    stages = {words[2] for name, text in rows if name == "FROM" and len(words := text.split()) == 3}
    for text in (text for name, text in rows if name == "COPY"):
        *sources, destination = [word for word in text.split() if not word.startswith("--")]
        assert destination.startswith("/")
        if found := re.search(r"--from=(\S+)", text):
            assert found[1] in stages
        else:
            assert all((ROOT / source).exists() for source in sources), text


def test_container_runs_the_node_and_stops_it_with_sigterm() -> None:
    found = dict(instructions())
    assert json.loads(found["ENTRYPOINT"]) == ["python", "-m", "meshnet.node"]
    assert found["STOPSIGNAL"] == "SIGTERM"
    assert set(found["EXPOSE"].split()) == {"6783/tcp", "6783/udp"}
    assert json.loads(found["HEALTHCHECK"].split("CMD ")[1]) == ["meshnet", "status"]


def test_readme_commands_keep_the_health_check_and_relabel_volumes() -> None:
    """See podman-build(1), whose default format has no HEALTHCHECK, and --volume in
    podman-run(1)."""
    page = (ROOT / "deploy" / "README.md").read_text(encoding="utf-8").replace("\\\n", "")
    [build] = re.findall(r"^podman build .*", page, re.M)
    assert "--format docker " in build
    [run] = re.findall(r"^podman run .*", page, re.M)
    bind_mounts = [words for words in re.findall(r"-v (\S+)", run) if words.startswith("/")]
    assert bind_mounts
    assert all({"z", "Z"} & set(words.split(":")[2].split(",")) for words in bind_mounts)


def test_containerfile_copies_all_build_inputs() -> None:
    """The build also needs pyproject.toml and the readme that it references."""
    copied = " ".join(text for name, text in instructions() if name == "COPY")
    project = (ROOT / "pyproject.toml").read_text()
    readme = re.search(r'^readme = "(.*?)"', project, re.M)
    assert readme is not None
    assert readme[1] in copied
    assert "pyproject.toml" in copied


@pytest.mark.parametrize(
    ("machine", "python_version", "has_wheel"),
    [
        ("x86_64", "3.15", True),
        ("x86_64", "3.16", False),
        ("aarch64", "3.15", False),
        ("armv7l", "3.15", False),
    ],
)
def test_pytun_is_required_only_where_it_has_a_wheel(
    machine: str, python_version: str, has_wheel: bool
) -> None:
    """Neither the image's build nor the README's installation has a compiler."""
    requirements = list_requirements(machine, python_version)
    assert any(each.startswith("python-pytun") for each in requirements) == has_wheel


def test_interpreter_is_locked_for_both_architectures_and_names_no_host() -> None:
    archives = read_archives()
    pythons = {each.architecture: each.version for each in archives if each.name == "python"}
    assert pythons.keys() == {"amd64", "arm64"}
    for version in pythons.values():
        assert version.startswith(f"{PYTHON_VERSION}."), "run `make lock`"
    for each in archives:
        assert re.fullmatch(r"linux-\w+/[\w.-]+\.conda", each.path)
        assert re.fullmatch(r"[0-9a-f]{64}", each.sha256)


@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")
def test_interpreter_is_not_built_from_an_altered_archive(tmp_path: Path) -> None:
    archive, mirror, cache = read_archives()[0], tmp_path / "mirror", tmp_path / "cache"
    for altered in (mirror / archive.path, cache / archive.sha256):
        altered.parent.mkdir(parents=True)
        altered.write_text("another archive")
    done = subprocess.run(
        [ROOT / "tools/interpreter.sh", archive.architecture, tmp_path, "/python"],
        env=os.environ | {"CONDA_FORGE": mirror.as_uri(), "ARCHIVES": str(cache)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert f"{archive.path} does not have the SHA-256" in done.stderr
    assert not any(each.is_file() for each in (tmp_path / "python").rglob("*"))


def test_workflows_pin_each_action_to_a_commit() -> None:
    texts = (path.read_text() for path in ROOT.glob(".github/workflows/*.yml"))
    actions = [action for text in texts for action in re.findall(r"uses: (\S+)", text)]
    assert actions
    assert [each for each in actions if not re.search(r"@[0-9a-f]{40}$", each)] == []
