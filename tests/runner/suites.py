"""The parts of each suite: what they run, what they require, and how they share the machine."""

import os
from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

from runner.essential import load_essential_ids

CORES = len(os.sched_getaffinity(0))
ROOTLESS_TIERS = ("vectors", "meta", "unit", "property", "fuzz", "sim", "loopback")
# These tiers compute, or have a virtual clock, so a lack of CPU time only delays them.
_TIERS_WITHOUT_DEADLINES = ("vectors", "meta", "unit", "property", "fuzz", "sim", "vm")
# Two clusters would starve each other, and each User-Mode Linux guest takes the same core.
_SERIAL_TIERS = ("kubernetes", "uml")
# Starting pytest for each of their files would take longer than their tests, and the tests of
# `portable` share wine's server.
_UNDIVIDED_TIERS = ("vectors", "meta", "unit", "fuzz", "portable")
# `make test-system` runs all slow tests of these tiers. Of the others, it runs the essential tests.
_TIERS_WITH_CHEAP_SLOW_TESTS = ("unit", "property", "fuzz", "loopback")
# Only `make search` runs tests of these files. Remove a file when a seed has found a fault in it.
_SEARCH_ONLY_PARTS = ("netns/policy/churn", "netns/scenarios/soak")
# These parts also run the tests of the benchmarks' code. A directory omits its `long` tests.
_BENCHMARK_SELFTESTS = {
    "unit": ("benchmarks/selftests",),
    "netns/lab/benchmarks": ("benchmarks/selftests/test_validation.py",),
}

_LINTERS = {
    "mypy": ".venv/bin/mypy",
    "ruff": ".venv/bin/ruff check .",
    "format": ".venv/bin/ruff format --check .",
    "imports": ".venv/bin/lint-imports --no-logo",
}
# The set-ups run one at a time and in this order, because they share apt's lock and `.venv`.
SETUPS = {
    "test": "tools/engines.sh test",
    "system": "tools/deps.sh system && tools/engines.sh system",
    "deep": "tools/deps.sh deep && tools/engines.sh deep",
    "kernels": "tools/vm.sh kernel-bullseye kernel-trixie nft-forky pasta-trixie",
    "debian": "tools/debian-root.sh trixie && tools/debian-root.sh bookworm",
    "arm64": "tools/vm.sh kernel-bookworm-arm64 && tools/vm-root.sh arm64",
    "application": "tools/application.sh",
    "wine": "tools/wine.sh",
}
_DEEP_SETUPS = {
    "browser": ("deep",),
    "kubernetes": ("deep",),
    "netns": ("deep", "kernels", "debian"),
    "netns/scenarios/application": ("deep", "application"),
    "portable": ("wine",),
    "uml": ("deep",),
    "vm": ("deep", "kernels"),
    "vm/arm64": ("deep", "arm64"),
}
_KUBEADM = {"CLUSTER_INSTALLER": "kubeadm"}
# The tests of a Kubernetes part share one cluster: its variables, and the subjects of its files.
_CLUSTERS = {
    "dual-stack": ({}, ("*",)),
    "ipv6": ({"CLUSTER_FAMILIES": "6"}, ("connectivity", "policy")),
    "kubeadm": (_KUBEADM | {"CLUSTER_FAMILIES": "4"}, ("connectivity", "policy")),
    # These tests create and reset their clusters themselves, so they cannot share one.
    "kubeadm-guides": (_KUBEADM, ("kubeadm",)),
}
DEEP_VARIABLES = {"DEEP": "1", "HYPOTHESIS_PROFILE": "ci"}


class Part(NamedTuple):
    """A command of a suite: pytest with the test files or directories ``paths``, or another."""

    name: str
    command: str
    paths: tuple[str, ...] = ()
    setups: tuple[str, ...] = ()
    """The names of the parts that must have passed before this one starts."""
    has_deadlines: bool = False
    """True if the tests wait for real processes in real time."""

    @property
    def tier(self) -> str:
        return self.name.partition("/")[0]

    @property
    def is_serial(self) -> bool:
        """True if no other part of the same tier may run concurrently."""
        return self.tier in (*_SERIAL_TIERS, "setup")

    @property
    def may_retry(self) -> bool:
        """True for system tests. Any other test that has failed would fail again."""
        return self.has_deadlines or self.tier == "vm"

    def matches(self, pattern: str) -> bool:
        """Return True if ``pattern`` is a glob of the part's name, its tier or its directory."""
        return fnmatchcase(self.name, pattern) or self.name.startswith(f"{pattern}/")


def build_part(
    name: str,
    paths: Iterable[Path | str],
    options: str = "",
    setups: Iterable[str] = ("test",),
    variables: dict[str, str] | None = None,
) -> Part:
    """Return a part that runs pytest."""
    paths = (*map(str, paths), *_BENCHMARK_SELFTESTS.get(name, ()))
    words = [f"{key}={value}" for key, value in (variables or {}).items()]
    words += ".venv/bin/pytest", options
    has_deadlines = Path(paths[0]).parts[1] not in _TIERS_WITHOUT_DEADLINES
    setups = tuple(f"setup/{each}" for each in setups)
    return Part(name, " ".join(words).strip(), paths, setups, has_deadlines)


def list_files(tier: str) -> Iterator[tuple[str, Path]]:
    """Yield the test files of a tier, each with the name of its part."""
    for path in sorted(Path("tests", tier).rglob("test_*.py")):
        subject = path.stem.removeprefix("test_").removeprefix(f"{tier}_")
        yield f"{path.parent.relative_to('tests')}/{subject}", path


def list_setups(parts: Iterable[Part]) -> list[Part]:
    """Return the set-ups that ``parts`` require."""
    required = {name for part in parts for name in part.setups}
    setups = (Part(f"setup/{name}", command) for name, command in SETUPS.items())
    return [each for each in setups if each.name in required]


def _list_lint_parts() -> Iterator[Part]:
    for name, command in _LINTERS.items():
        yield Part(f"lint/{name}", command)


def _choose_xdist_options(min_workers: int = 1) -> str:
    """Return the options for a whole tier. Each worker collects it again, which needs cores."""
    workers = max(min(CORES // 2, 4), min_workers)
    return f" -n {workers} --dist worksteal" if workers > 1 else ""


def _list_quick_parts() -> Iterator[Part]:
    yield from _list_lint_parts()
    for tier in ROOTLESS_TIERS:
        # The tests of `loopback` wait for three quarters of their time, and would finish last.
        workers = _choose_xdist_options(2 if tier == "loopback" else 1)
        yield build_part(tier, [f"tests/{tier}"], f"-m 'not slow'{workers}")


def _list_system_parts() -> Iterator[Part]:
    for tier in _TIERS_WITH_CHEAP_SLOW_TESTS:
        workers = _choose_xdist_options(2 if tier == "loopback" else 1)
        yield build_part(tier, [f"tests/{tier}"], f"-m slow --timeout 600{workers}")
    essential_files = {Path(each.partition("::")[0]) for each in load_essential_ids()}
    options = "--essential --timeout 600"
    for tier, setup in (("meta", "test"), ("sim", "test"), ("browser", "system")):
        if paths := [path for _, path in list_files(tier) if path in essential_files]:
            yield build_part(tier, paths, options, [setup])
    for name, path in list_files("netns"):
        if path in essential_files:
            yield build_part(name, [path], options, ["system"])


def _list_deep_parts() -> Iterator[Part]:
    options = "--timeout 600"
    for tier in (*ROOTLESS_TIERS, "browser", "netns", "portable", "uml", "vm"):
        files = [(tier, f"tests/{tier}")] if tier in _UNDIVIDED_TIERS else list_files(tier)
        for name, path in files:
            setups = _DEEP_SETUPS.get(name) or _DEEP_SETUPS.get(tier, ["test"])
            if name not in _SEARCH_ONLY_PARTS:
                yield build_part(name, [path], options, setups, DEEP_VARIABLES)
    for name, (variables, subjects) in _CLUSTERS.items():
        files = dict(list_files("kubernetes"))
        paths = [files.get(f"kubernetes/{each}", "tests/kubernetes") for each in subjects]
        setups = _DEEP_SETUPS["kubernetes"]
        yield build_part(f"kubernetes/{name}", paths, "", setups, DEEP_VARIABLES | variables)


SUITES = {
    "lint": _list_lint_parts,
    "test": _list_quick_parts,
    "system": _list_system_parts,
    "deep": _list_deep_parts,
}
