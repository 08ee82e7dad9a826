"""Tests that each example succeeds, and that it fails when its behaviour is broken.

`three_peers.py`, `replicated_set.py`, `key_value_store.py` and `presence.py` run peers as processes
over real links, and kill them with SIGKILL. The other examples run all peers in one process.
"""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.examples import EXAMPLES, broken_copy, run_example, start_example
from support.matrix import deep_only
from support.pages import page, python_blocks

# For each example: text in its last line of output, and a mutation that must make it fail.
EXPECTATIONS = {
    "shared_names.py": ("web was withdrawn", 'there.add("web"', 'there.add("web db"'),
    "shared_policies.py": (
        "the policy outlived",
        "await there.apply(POLICY)",
        "await there.apply(POLICY, dry_run=True)",
    ),
    "shared_services.py": ("web-1 is draining", 'await here.drain("web-1")', "pass"),
    "shared_addresses.py": ("new web has 10.32.0.", 'await here.release("web")', "pass"),
    "two_peers.py": ("both encrypted with", "right.send(answer)", "right.send(answer + b'!')"),
    "three_peers.py": (
        "outlived its writer",
        "frame[:6] + frame[12:]",
        "frame[:6] + frame[12:-1]",
    ),
    "replicated_set.py": (
        "c's items persist",
        'others["c"].kill()',
        '(others["c"].kill(), others["b"].kill())',
    ),
    "key_value_store.py": (
        "recovered from disk",
        ", state=state)",
        ")",
    ),
    "presence.py": ("b resumed: after", "b.send_signal(signal.SIGCONT)", "pass"),
    "task_claim.py": (
        "after the partition healed",
        "if await self.claim(task):",
        "if task := left[0]:",
    ),
    "own_type.py": (
        "the laws hold, and b has learned: hello",
        "self.words.update(new)",
        "self.words = set(new)",
    ),
    "use_crdt.py": (
        "one entry:",
        "        ours.apply(delta)",
        "        ours.apply(ours.add(BOB, 4))",
    ),
    "use_wire.py": ("one changed bit", "psk=PSK,", "psk=os.urandom(32),"),
}
IN_NETNS = {"use_tap.py", "use_ovs.py", "overlay_host.py", "web_service.py"}
IN_A_NODE = {"notice_board.py"}  # tests/loopback/test_features.py


def test_every_example_is_run_by_a_test() -> None:
    assert {
        path.name for path in EXAMPLES.glob("*.py")
    } == EXPECTATIONS.keys() | IN_NETNS | IN_A_NODE


def test_every_mutation_applies_to_its_example(tmp_path: Path) -> None:
    """Only `make deep` runs some of the mutated examples."""
    for name, (_, right, wrong) in EXPECTATIONS.items():
        assert wrong in broken_copy(name, tmp_path, right, wrong).read_text()


@pytest.mark.slow
@pytest.mark.parametrize("name", EXPECTATIONS)
def test_example_succeeds_and_leaves_no_files(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    done = run_example(EXAMPLES / name)
    assert done.returncode == 0, done.stderr
    assert EXPECTATIONS[name][0] in done.stdout.splitlines()[-1]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
@deep_only(
    cases=[
        "key_value_store.py",
        "presence.py",
        "replicated_set.py",
        "shared_names.py",
        "task_claim.py",
        "three_peers.py",
    ]
)
@pytest.mark.parametrize("name", EXPECTATIONS)
def test_broken_example_fails(name: str, tmp_path: Path) -> None:
    last, right, wrong = EXPECTATIONS[name]
    done = run_example(broken_copy(name, tmp_path, right, wrong))
    assert done.returncode != 0, done.stdout
    assert last not in done.stdout
    assert done.stderr


@deep_only
@pytest.mark.parametrize(
    ("right", "wrong", "claim"),
    [
        ("psk=PSK,", "psk=PSK, trusted_subnets=['127.0.0.0/8'],", "encrypted"),
        ("os.getpid()", "os.getppid()", "replicated"),
        ('peers["c"].kill()', f'peers["c"].send_signal({signal.SIGINT:d})', "crash"),
    ],
    ids=["plaintext", "wrong entry", "graceful shutdown"],
)
def test_three_peers_verifies_each_claim(
    right: str, wrong: str, claim: str, tmp_path: Path
) -> None:
    done = run_example(broken_copy("three_peers.py", tmp_path, right, wrong))
    assert done.returncode == 1
    assert claim in done.stderr.partition("FAILED")[2]


@contextmanager
def run_interactively(
    name: str, *arguments: str, exit_status: int
) -> Iterator[subprocess.Popen[str]]:
    """Start an example interactively, then send SIGINT and check its exit status on leaving the
    block."""
    with start_example(EXAMPLES / name, *arguments) as process:
        try:
            yield process
            process.send_signal(signal.SIGINT)
            assert process.wait(10) == exit_status
            assert process.stderr is not None
            assert process.stderr.read() == ""
        finally:
            process.kill()


def next_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def read_join_address(process: subprocess.Popen[str], placeholder: str) -> str:
    """Check the join command that an example prints, and return the address in it.

    ``placeholder`` is the one argument that the user has to replace.
    """
    *command, name, address = next_line(process).removeprefix("to join: ").split()
    assert command == process.args[:2]  # type: ignore[index]
    assert name == placeholder
    return address


@deep_only
def test_interactive_presence_shows_joins_and_departures() -> None:
    with run_interactively("presence.py", "ann", exit_status=0) as ann:
        address = read_join_address(ann, "NICKNAME")
        assert next_line(ann) == "here: ann"
        with run_interactively("presence.py", "zoe", address, exit_status=0) as zoe:
            assert next_line(ann) == "here: ann zoe"
            read_join_address(zoe, "NICKNAME")
            while next_line(zoe) != "here: ann zoe":
                pass
        assert next_line(ann) == "here: ann"


def test_interactive_store_executes_commands_and_rejects_invalid_ones(tmp_path: Path) -> None:
    with run_interactively(
        "key_value_store.py", str(tmp_path / "a"), exit_status=-signal.SIGINT
    ) as store:
        read_join_address(store, "DIRECTORY")
        assert store.stdin is not None
        output = {}
        for line in ("nonsense", "put x", "", "put x 1", "get x", "list"):
            print(line, file=store.stdin, flush=True)
            output[line] = next_line(store)
        wrong = "refused: use put KEY VALUE, get KEY, del KEY, or list"
        assert output == {
            **dict.fromkeys(("nonsense", "put x", ""), wrong),
            "put x 1": "ok",
            "get x": "1",
            "list": "x",
        }


@pytest.mark.slow
@pytest.mark.parametrize("name", ["presence.py", "key_value_store.py"])
@pytest.mark.parametrize("wrong", [["--help"], ["name", "a:b:c"]])
def test_usage_error_is_one_line(name: str, wrong: list[str], tmp_path: Path) -> None:
    with start_example(EXAMPLES / name, *wrong, directory=tmp_path) as process:
        output, errors = process.communicate(timeout=20)
    assert (process.returncode, output, errors.count("\n")) == (2, "", 1), errors
    assert f"; usage: {name} [" in errors
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_library_guide_program_shares_a_map(tmp_path: Path) -> None:
    program, *_ = python_blocks(page("guides/library.md"))
    (tmp_path / "program.py").write_text(program, encoding="utf-8")
    done = run_example(tmp_path / "program.py")
    assert (done.returncode, done.stderr) == (0, "")
    *_, last = done.stdout.splitlines()
    assert "'www': '10.32.0.5'" in last
    assert "'db': '10.32.0.6'" in last
