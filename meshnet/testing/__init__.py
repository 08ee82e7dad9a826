"""The public test kit: partitions, fakes, conformance checks and a deterministic mesh simulator.

docs/guides/library.md describes it. `meshnet.testing.strategies` and `crdt_strategies`
require hypothesis, so they must be imported separately.
"""

from meshnet.testing.clock import Clock as Clock
from meshnet.testing.clock import Timer as Timer
from meshnet.testing.clock import TimeStandsStillError as TimeStandsStillError
from meshnet.testing.conformance import FastPathHost as FastPathHost
from meshnet.testing.conformance import check_fast_path as check_fast_path
from meshnet.testing.conformance import check_frame_port as check_frame_port
from meshnet.testing.conformance import check_journal_port as check_journal_port
from meshnet.testing.conformance import check_state_port as check_state_port
from meshnet.testing.emulator import BurstLoss as BurstLoss
from meshnet.testing.emulator import Conditions as Conditions
from meshnet.testing.emulator import Network as Network
from meshnet.testing.emulator import Transport as Transport
from meshnet.testing.fakes.fast_path import MemoryFastPath as MemoryFastPath
from meshnet.testing.fakes.frame_port import MemoryOffloadPort as MemoryOffloadPort
from meshnet.testing.fakes.frame_port import MemoryPort as MemoryPort
from meshnet.testing.fakes.state import MemoryJournal as MemoryJournal
from meshnet.testing.fakes.state import MemoryState as MemoryState
from meshnet.testing.isolation import isolate as isolate
from meshnet.testing.laws import check_fragment_laws as check_fragment_laws
from meshnet.testing.laws import check_lattice_laws as check_lattice_laws
from meshnet.testing.rng import SeededRng as SeededRng
from meshnet.testing.sim.cluster import Cluster as Cluster
from meshnet.testing.sim.cluster import Host as Host
from meshnet.testing.sim.convergence import settled as settled
from meshnet.testing.sim.faults import Fault as Fault
from meshnet.testing.sim.faults import FaultKind as FaultKind
from meshnet.testing.sim.faults import draw_faults as draw_faults
from meshnet.testing.sim.faults import end_faults as end_faults
from meshnet.testing.sim.faults import schedule as schedule
from meshnet.testing.sim.invariants import BrokenInvariantError as BrokenInvariantError
from meshnet.testing.sim.nat import Masquerade as Masquerade
from meshnet.testing.sim.nat import Nat as Nat
from meshnet.testing.sim.nat import NatRule as NatRule
from meshnet.testing.sim.scenario import Outcome as Outcome
from meshnet.testing.sim.scenario import Scenario as Scenario
from meshnet.testing.sim.trace import Packet as Packet
from meshnet.testing.sim.trace import Trace as Trace

__all__ = [
    "BrokenInvariantError",
    "BurstLoss",
    "Clock",
    "Cluster",
    "Conditions",
    "FastPathHost",
    "Fault",
    "FaultKind",
    "Host",
    "Masquerade",
    "MemoryFastPath",
    "MemoryJournal",
    "MemoryOffloadPort",
    "MemoryPort",
    "MemoryState",
    "Nat",
    "NatRule",
    "Network",
    "Outcome",
    "Packet",
    "Scenario",
    "SeededRng",
    "TimeStandsStillError",
    "Timer",
    "Trace",
    "Transport",
    "check_fast_path",
    "check_fragment_laws",
    "check_frame_port",
    "check_journal_port",
    "check_lattice_laws",
    "check_state_port",
    "draw_faults",
    "end_faults",
    "isolate",
    "schedule",
    "settled",
]
