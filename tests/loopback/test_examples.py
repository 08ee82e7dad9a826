"""Tests that each example succeeds, and that it fails when its behaviour is broken.

`three_peers.py` runs its peers as processes, and kills one. The others run all peers in one.
"""

import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support.examples import EXAMPLES, broken_copy, run_example
from support.matrix import deep_only
from support.pages import page, python_blocks, section

# For each example: text in its last line of output, and a mutation that must make it fail.
EXPECTATIONS = {
    "shared_names.py": ("web was withdrawn", 'there.add("web"', 'there.add("web db"'),
    "shared_policies.py": (
        "the policy outlived",
        "await there.apply(POLICY)",
        "await there.apply(POLICY, dry_run=True)",
    ),
    "shared_services.py": ("web-1 is draining", 'await here.drain("web-1", force=True)', "pass"),
    "shared_addresses.py": ("new web has 10.32.0.", 'await here.release("web")', "pass"),
    "two_peers.py": ("both encrypted with", "right.send(answer)", "right.send(answer + b'!')"),
    "three_peers.py": (
        "outlived its writer",
        "frame[:6] + frame[12:]",
        "frame[:6] + frame[12:-1]",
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
@deep_only(cases=["shared_names.py", "three_peers.py"])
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


def run_chat_tests(directory: Path, *options: str) -> subprocess.CompletedProcess[str]:
    """Run the chat's own tests on the chat.py in ``directory``, without the project's settings."""
    shutil.copy(EXAMPLES / "chat/test_chat.py", directory)
    command = [sys.executable, "-m", "pytest", "-W", "error", "--timeout", "30", *options]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_chat_passes_its_own_tests(tmp_path: Path) -> None:
    shutil.copy(EXAMPLES / "chat/chat.py", tmp_path)
    done = run_chat_tests(tmp_path)
    assert done.returncode == 0, done.stdout


@deep_only
@pytest.mark.parametrize(
    ("right", "wrong", "test"),
    [
        (
            "not await sessions.touch(session):\n            raise",
            "await sessions.put(session, 'ann'):\n            raise",
            "after_a_partition",
        ),
        ("await authenticate(session)", "session", "needs_a_session"),
        ("suppress(errors.DeliveryError)", "suppress()", "its_last_write"),
        ("except ValueError", "except KeyError", "too_long"),
        ("if session in sessions:", "if session:", "ends_an_open_chat"),
    ],
)
def test_broken_chat_fails_its_own_test(right: str, wrong: str, test: str, tmp_path: Path) -> None:
    broken_copy("chat/chat.py", tmp_path, right, wrong)
    done = run_chat_tests(tmp_path, "-k", test)
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout


def test_library_guide_quotes_a_test_of_the_chat() -> None:
    [block] = python_blocks(section(page("guides/library.md"), "Test your program"))
    assert block in (EXAMPLES / "chat/test_chat.py").read_text(encoding="utf-8")


@pytest.mark.slow
def test_library_guide_program_shares_a_map(tmp_path: Path) -> None:
    program, *_ = python_blocks(page("guides/library.md"))
    (tmp_path / "program.py").write_text(program, encoding="utf-8")
    done = run_example(tmp_path / "program.py")
    assert (done.returncode, done.stderr) == (0, "")
    *_, last = done.stdout.splitlines()
    assert "'www': '10.32.0.5'" in last
    assert "'db': '10.32.0.6'" in last
