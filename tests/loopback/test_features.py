"""Tests that one file can add a complete feature to a node, and that its failures are contained."""

import json
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from meshnet.client import Client
from meshnet.errors import ApiError
from support.examples import EXAMPLES
from support.matrix import deep_only
from support.node_process import LOCAL, environment, get, node, node_command
from support.pages import page, python_blocks
from support.tree import ROOT

BOARD = str(EXAMPLES / "notice_board.py")
# A custom feature that fails once while running, or at startup with --faulty-refuse.
FAULTS = """
import asyncio
from contextlib import asynccontextmanager
from meshnet.errors import ConfigError
from meshnet.feature import Feature, Parts
from meshnet.settings.setting import Setting

starts = 0

async def break_once():
    if starts == 1:
        raise RuntimeError("injected failure")
    await asyncio.Event().wait()

@asynccontextmanager
async def run(node):
    global starts
    starts += 1
    if node.settings[REFUSE]:
        raise ConfigError("this feature cannot start here")
    yield Parts(report=lambda: {"starts": starts}, work=break_once())

REFUSE = Setting("faulty-refuse", False, "refuse to start")
FEATURE = Feature("faulty", run, settings=[REFUSE])
"""


def meshnet(*words: str, tree: Path = ROOT, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "meshnet", *words],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env=environment() | variables | {"PYTHONPATH": str(tree)},
    )


@pytest.fixture
def places(tmp_path: Path) -> Iterator[list[Path]]:
    """Start two linked nodes with the notice board feature, and yield their directories."""
    with ExitStack() as stack:
        found = [tmp_path / "a", tmp_path / "b"]
        for place in found:
            place.mkdir()
        served = stack.enter_context(node(found[0], "--feature", BOARD, "--metrics", LOCAL))
        (found[0] / "metrics").write_text(served["metrics"])
        address = Client(found[0] / "api.sock").report()["listen"]
        (found[1] / "board.toml").write_text(f'feature = "{BOARD}"\n[notices]\nlimit = 2\n')
        stack.enter_context(node(found[1], "--config", str(found[1] / "board.toml"), address))
        yield found


@pytest.mark.slow
def test_feature_of_the_guide_serves_its_route(tmp_path: Path) -> None:
    [source] = python_blocks(page("guides/features.md"))
    (tmp_path / "greeting.py").write_text(source)
    with node(tmp_path, "--feature", str(tmp_path / "greeting.py"), "--greeting", "hi"):
        response = Client(tmp_path / "api.sock").call("GET", "/v1/greeting")
    assert response == {"text": "hi", "peers": 0}


@pytest.mark.slow
def test_feature_file_adds_channel_command_route_metric_and_setting(places: list[Path]) -> None:
    at_a, at_b = (str(place / "api.sock") for place in places)

    def notices(*words: str, api: str) -> subprocess.CompletedProcess[str]:
        return meshnet("--feature", BOARD, "notices", *words, "--api", api)

    # Run the command shown in docs/guides/features.md.
    documented = re.findall(
        r"^meshnet (.* notices .*)$", (ROOT / "docs/guides/features.md").read_text(), re.M
    )
    assert [meshnet(*shlex.split(line), MESHNET_API=at_a).returncode for line in documented] == [0]
    deadline = time.monotonic() + 10
    while notices(api=at_b).stdout != "back at five\n":
        assert time.monotonic() < deadline, "the notice did not reach the other host"
    done = meshnet("notices", "two", "--json", MESHNET_FEATURE=BOARD, MESHNET_API=at_b)
    assert json.loads(done.stdout) == ["back at five", "two"]
    full = notices("three", api=at_b)
    refusal = "meshnet: the board is full; see --notices-limit\n"
    assert (full.returncode, full.stderr) == (1, refusal)
    with pytest.raises(ApiError) as refused:
        Client(places[1] / "api.sock").call("POST", "/v1/notices", {"text": "three"})
    assert refused.value.code == "board_full"

    oversized = notices("x" * 300, api=at_a)
    assert (oversized.returncode, oversized.stderr.count("\n")) == (1, 1)
    assert "log" not in oversized.stderr

    (places[1] / "board.toml").write_text(f'feature = "{BOARD}"\nnotices-limit = 3\n')
    assert Client(places[1] / "api.sock").reload()["unchanged"] == []
    assert notices("three", api=at_b).returncode == 0
    while (count := Client(places[0] / "api.sock").call("GET", "/v1/report")["notices"]) != {
        "count": 3
    }:
        assert time.monotonic() < deadline + 10, count
    assert "\nmeshnet_notices 3.0\n" in get((places[0] / "metrics").read_text(), "/metrics")[2]


@deep_only
def test_built_in_feature_needs_only_a_package_and_a_list_entry(tmp_path: Path) -> None:
    """The help texts, check-config and the options table pick up the feature without other
    edits."""
    shutil.copytree(ROOT / "meshnet", tmp_path / "meshnet", ignore=shutil.ignore_patterns("*.pyc"))
    shutil.copytree(ROOT / "tools", tmp_path / "tools", ignore=shutil.ignore_patterns("*.pyc"))
    shutil.copytree(ROOT / "docs", tmp_path / "docs")
    folder = tmp_path / "meshnet" / "features" / "notices"
    folder.mkdir()
    shutil.copy(BOARD, folder / "__init__.py")
    listing = folder.parent / "__init__.py"
    text = listing.read_text()
    assert text.count('"metrics",') == 1
    listing.write_text(text.replace('"metrics",', '"metrics", "notices",'))

    def run(*words: str) -> str:
        variables = environment() | {"PYTHONPATH": str(tmp_path)}
        done = subprocess.run(
            [sys.executable, *words],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
            env=variables,
            cwd=tmp_path,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    assert "--notices-limit N" in run("-m", "meshnet.node", "--help")
    assert "notices " in run("-m", "meshnet", "--help")
    (tmp_path / "node.toml").write_text("open = true\n[notices]\nlimit = 7\n")
    assert "notices-limit" in run("-m", "meshnet", "check-config", "node.toml")
    run("tools/doc_tables.py")
    assert "| `--notices-limit N` |" in (tmp_path / "docs/reference/options.md").read_text()


@pytest.mark.slow
def test_failed_feature_is_restarted(tmp_path: Path) -> None:
    (tmp_path / "faulty.py").write_text(FAULTS)
    log = tmp_path / "log"
    with log.open("w") as out:
        command = node_command(tmp_path, "--feature", str(tmp_path / "faulty.py"))
        process = subprocess.Popen(command, stderr=out, env=environment())
    try:
        deadline = time.monotonic() + 20
        while "node started" not in log.read_text():
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.05)
        client = Client(tmp_path / "api.sock")
        while client.call("GET", "/v1/report").get("faulty") != {"starts": 2}:
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.05)
        failed = [line for line in log.read_text().splitlines() if "feature failed" in line]
        assert len(failed) == 1
        assert "injected failure" in failed[0]
    finally:
        process.terminate()
        assert process.wait(10) == 0


@pytest.mark.slow
def test_startup_failure_stops_the_node_with_a_one_line_error(tmp_path: Path) -> None:
    (tmp_path / "faulty.py").write_text(FAULTS)
    done = subprocess.run(
        node_command(tmp_path, "--feature", str(tmp_path / "faulty.py"), "--faulty-refuse"),
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
        env=environment(),
    )
    assert done.returncode == 1
    assert done.stderr == "meshnet.node: this feature cannot start here\n"


SLOW = """
import asyncio
from contextlib import asynccontextmanager
from meshnet.feature import Feature, Parts

@asynccontextmanager
async def run(node):
    print("starting", flush=True)
    await asyncio.sleep(60)
    yield Parts()

FEATURE = Feature("slow", run)
"""


@pytest.mark.slow
def test_sigterm_stops_the_node_while_a_feature_is_starting(tmp_path: Path) -> None:
    (tmp_path / "slow.py").write_text(SLOW)
    command = node_command(tmp_path, "--feature", str(tmp_path / "slow.py"))
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment()) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"starting\n"
        process.terminate()
        assert process.wait(10) == 0


THREAD = """
import asyncio, sys, time
from contextlib import asynccontextmanager
from meshnet.feature import Feature, Parts

@asynccontextmanager
async def run(node):
    sys.modules["__main__"].STOP_TIMEOUT_S = 0.1
    yield Parts(work=asyncio.to_thread(time.sleep, 60))

FEATURE = Feature("thread", run)
"""


@pytest.mark.slow
def test_hung_feature_thread_does_not_block_shutdown(tmp_path: Path) -> None:
    (tmp_path / "thread.py").write_text(THREAD)
    with node(tmp_path, "--feature", str(tmp_path / "thread.py")):
        assert "thread" not in Client(tmp_path / "api.sock").report()


ORDINARY = """
from dataclasses import dataclass
from typing import Literal
from contextlib import asynccontextmanager
from meshnet.feature import Feature, Parts
from meshnet.http.messages import Request
from meshnet.settings.setting import Setting
from meshnet.values import Value

@dataclass
class Own:
    number: int

class Move(Value):
    direction: Literal["up", "down"]

KEEP = Setting("keep", 1.5, "seconds to keep")

@asynccontextmanager
async def run(node):
    async def go(request: Request) -> object:
        return [request.read(Move).direction, node.settings[KEEP]]
    yield Parts(routes={("POST", "/v1/go"): go})

FEATURE = Feature("%s", run, settings=[KEEP])
"""


@pytest.mark.slow
def test_feature_file_supports_dataclasses_and_any_file_name(tmp_path: Path) -> None:
    (tmp_path / "json.py").write_text(ORDINARY % "ordinary")
    with node(tmp_path, "--feature", str(tmp_path / "json.py"), "--keep", "2.5"):
        client = Client(tmp_path / "api.sock")
        assert client.call("POST", "/v1/go", {"direction": "up"}) == ["up", 2.5]


@pytest.mark.slow
def test_feature_name_must_not_be_a_report_key(tmp_path: Path) -> None:
    (tmp_path / "odd.py").write_text(ORDINARY % "peers")
    done = meshnet("check-config", MESHNET_FEATURE=str(tmp_path / "odd.py"))
    assert done.returncode == 1
    assert "'peers' is a report key" in done.stderr


COMMANDS = """
import click
from contextlib import asynccontextmanager
from meshnet.feature import Feature, Parts

@asynccontextmanager
async def run(node):
    yield Parts()

def commands():
    %s

FEATURE = Feature("odd", run, commands=commands)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "cause"),
    [
        ("return [click.Command('peers')]", "'peers' already exists"),
        ("raise KeyError('injected')", "KeyError: 'injected'"),
    ],
)
def test_command_load_failure_is_a_one_line_error(body: str, cause: str, tmp_path: Path) -> None:
    (tmp_path / "odd.py").write_text(COMMANDS % body)
    done = meshnet("--feature", str(tmp_path / "odd.py"), "peers")
    assert (done.returncode, done.stderr.count("\n")) == (1, 1)
    assert done.stderr.startswith("meshnet: feature odd: ")
    assert cause in done.stderr


@pytest.mark.slow
def test_environment_variable_loads_several_features(tmp_path: Path) -> None:
    (tmp_path / "odd.py").write_text(COMMANDS % "return [click.Command('odd', help='Mine.')]")
    done = meshnet("--help", MESHNET_FEATURE=f"{tmp_path}/odd.py,{BOARD}")
    assert {"odd", "notices"} <= set(done.stdout.split())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("FEATURE = 1", "must define FEATURE"),
        ("import nothing_of_that_name", "ModuleNotFoundError"),
        ("def", "SyntaxError"),
    ],
)
def test_invalid_feature_module_is_a_one_line_error(text: str, reason: str, tmp_path: Path) -> None:
    (tmp_path / "odd.py").write_text(text)
    for words in (["--feature", str(tmp_path / "odd.py"), "status"], ["check-config", "--"]):
        variables = {"MESHNET_FEATURE": str(tmp_path / "odd.py")}
        done = meshnet(*words, **variables)
        assert done.returncode == 1
        assert reason in done.stderr
        assert done.stderr.count("\n") == 1
