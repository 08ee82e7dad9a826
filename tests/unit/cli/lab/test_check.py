"""Tests for the output of `meshnet lab run --check` and `meshnet lab heal`."""

import io
import re

import pytest
from rich.console import Console

from meshnet.cli.lab.check import PairResult, build_result_table
from meshnet.cli.lab.commands import describe_heal
from meshnet.cli.lab.control import HostStatus


@pytest.mark.parametrize(
    ("gigabits_per_s", "cell"),
    [
        (3.456, "3.46 Gb/s"),
        (0.8125, "0.81 Gb/s"),
        (0.08125, "81.25 Mb/s"),
        (0.0019, "1.90 Mb/s"),
        (None, "FAILED"),
    ],
)
def test_slow_transfer_is_distinct_from_failure(gigabits_per_s: float | None, cell: str) -> None:
    out = io.StringIO()
    result = PairResult("h1", "h2", None, 1.0, 1.0, True, gigabits_per_s)
    Console(file=out, width=200).print(build_result_table([result]))
    assert out.getvalue().splitlines()[-1].rstrip().endswith(cell)


def hosts(**cut_off_from: list[str]) -> list[HostStatus]:
    return [
        {
            "host": name,
            "node": "running",
            "underlay": "",
            "nat": None,
            "udp_blocked_to": [],
            "cut_off_from": cut_off_from.get(name, []),
            "enter": "",
            "api": "",
        }
        for name in ("h1", "h2", "h3")
    ]


PAIR = {"h1": ["h2"], "h2": ["h1"]}


@pytest.mark.parametrize(
    ("named", "before", "after", "is_restored", "hosts_in_text"),
    [
        (["h1", "h2"], PAIR, {}, True, ["h1", "h2"]),
        (["h1", "h3"], PAIR, PAIR, False, ["h1", "h3", "h1", "h2"]),
        (["h3"], {"h3": ["h1", "h2"]}, {}, True, ["h3"]),
        ([], PAIR, {}, True, []),
        ([], {}, {}, False, []),
    ],
)
def test_heal_reports_its_effect_and_the_remaining_partitions(
    named: list[str],
    before: dict[str, list[str]],
    after: dict[str, list[str]],
    is_restored: bool,
    hosts_in_text: list[str],
) -> None:
    text = describe_heal(named, hosts(**before), hosts(**after))
    assert ("restored" in text, "no partition" in text) == (is_restored, not is_restored)
    assert ("still" in text) == bool(after)
    assert re.findall(r"h\d", text) == hosts_in_text
