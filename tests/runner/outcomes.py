"""A pytest plugin that writes the outcomes of a part's tests, which `results.judge` reads."""

import json
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--outcomes", type=Path, help="write the tests' outcomes to this file")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if (path := terminalreporter.config.getoption("outcomes", None)) is None:
        return
    stats = terminalreporter.stats
    skips = [each.longrepr[2].removeprefix("Skipped: ") for each in stats.get("skipped", ())]
    outcomes = {
        "passed": len(stats.get("passed", ())),
        "failed": [each.nodeid for each in stats.get("failed", ())],
        "errors": [each.nodeid for each in stats.get("error", ())],
        "skips": skips + [each.wasxfail for each in stats.get("xfailed", ())],
    }
    path.write_text(json.dumps(outcomes))
