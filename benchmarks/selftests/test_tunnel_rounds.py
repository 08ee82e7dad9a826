"""The tunnel benchmark keeps its tunnels up, alternates their turns, and rejects disturbed ones."""

from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import LabError
from tunnels import rounds
from tunnels.results import Results
from tunnels.rows import Row, Traffic
from tunnels.site import Condition
from tunnels.tunnel import InvalidMeasurementError

NAMES = ("a", "b", "c")
ROWS = ("first", "second")


class FakeTunnel:
    def __init__(self, name: str, machine: FakeMachine) -> None:
        self.name = name
        self._machine = machine

    def start(self, site: FakeSite) -> None:
        site.name = self.name
        self._machine.starts[self.name] += 1
        self._machine.running.add(self.name)

    def get_cipher(self, site: FakeSite) -> str:
        return "none"


class FakeSite:
    """A site that is its own only host."""

    def __init__(self, machine: FakeMachine) -> None:
        self.name, self.hosts, self.relays = "", (self,), ()
        self._machine = machine

    def wait_for_connectivity(self) -> None:
        pass

    def select_congestion_control(self) -> None:
        pass

    def close(self) -> None:
        self._machine.running.discard(self.name)


class FakeMachine:
    """The clocks of a machine with one core, on which each tunnel has one process."""

    def __init__(self, results: Results) -> None:
        self.results = results
        self.now = 0.0
        self.cpu_s = dict.fromkeys(NAMES, 0.0)
        self.starts: Counter[str] = Counter()
        self.running: set[str] = set()
        self.turns: list[str] = []
        self.during_turn: Callable[[str], None] = lambda name: None

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def measure(self, site: FakeSite, seconds: int) -> dict[str, float]:
        self.turns.append(site.name)
        self.now += seconds
        self.cpu_s[site.name] += seconds
        self.during_turn(site.name)
        return {"running": len(self.running)}

    def run(self, count: int) -> None:
        tunnels = [FakeTunnel(name, self) for name in NAMES]
        rounds.measure(dict.fromkeys(ROWS, tunnels), count, 1, self.results)

    def list_rounds(self, row: str, name: str) -> list[int]:
        return [turn["round"] for turn in self.results.tunnels(row)[name]["rounds"]]


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeMachine:
    machine = FakeMachine(Results(tmp_path / "results.json"))
    row = Row("", Condition(), Traffic("", machine.measure))
    monkeypatch.setattr(rounds, "ROWS", dict.fromkeys(ROWS, row))
    monkeypatch.setattr(rounds, "Site", lambda condition: FakeSite(machine))
    monkeypatch.setattr(rounds, "list_tunnel_processes", lambda host: [host.name])
    monkeypatch.setattr(rounds, "cpu_s", machine.cpu_s.__getitem__)
    monkeypatch.setattr(rounds, "time", machine)
    monkeypatch.setattr(rounds.os, "cpu_count", lambda: 1)
    return machine


def test_tunnels_stay_up_and_take_turns_in_changing_order(machine: FakeMachine) -> None:
    machine.run(10)
    orders = {tuple(machine.turns[at : at + 3]) for at in range(0, len(machine.turns), 3)}
    assert len(orders) > 1
    assert {tuple(sorted(order)) for order in orders} == {NAMES}
    assert machine.starts == Counter(NAMES)
    assert machine.results.medians("first", "a") == {"running": 3, "idle_load": 0}
    assert not machine.running


@pytest.mark.parametrize(
    ("error", "key"), [(LabError, "failed"), (InvalidMeasurementError, "refused")]
)
def test_failed_tunnel_is_set_up_again_for_the_next_round(
    machine: FakeMachine, error: type[Exception], key: str
) -> None:
    def fail_once(name: str) -> None:
        if name == "b" and machine.starts["b"] == 1:
            raise error("broken")

    machine.during_turn = fail_once
    machine.run(2)
    assert machine.starts == {"a": 1, "b": 2, "c": 1}
    for row in ROWS:
        assert machine.results.tunnels(row)["b"][key] == "broken"
        assert machine.list_rounds(row, "b") == [2]
        assert machine.list_rounds(row, "a") == [1, 2]


def test_turn_that_an_idle_tunnel_disturbed_is_repeated(machine: FakeMachine) -> None:
    def disturb_once(name: str) -> None:
        if name == "a" and machine.turns.count("a") == 1:
            machine.cpu_s["c"] += 0.5

    machine.during_turn = disturb_once
    machine.run(1)
    assert Counter(machine.turns) == {"a": 3, "b": 2, "c": 2}
    assert machine.results.medians("first", "a")["idle_load"] == 0


def test_tunnel_that_is_never_idle_fails_the_turns_of_the_others(machine: FakeMachine) -> None:
    def disturb(name: str) -> None:
        machine.cpu_s["c"] += 0.5

    machine.during_turn = disturb
    machine.run(1)
    assert [machine.list_rounds("first", name) for name in NAMES] == [[], [], [1]]
    assert "--only" in machine.results.tunnels("first")["a"]["failed"]


def test_interrupt_takes_every_tunnel_down(machine: FakeMachine) -> None:
    def interrupt(name: str) -> None:
        raise KeyboardInterrupt

    machine.during_turn = interrupt
    with pytest.raises(KeyboardInterrupt):
        machine.run(1)
    assert not machine.running
