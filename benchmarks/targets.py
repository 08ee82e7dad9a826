"""Compares results with their targets. conftest.py reports the misses when the benchmark ends."""

misses: list[str] = []
"""The targets that the running benchmark has missed."""


def check_target(label: str, value: float, limit: float, *, is_minimum: bool = False) -> None:
    """Print ``value`` with its target, and record a miss. The benchmark continues either way."""
    value = round(value, 9)  # A floating-point error must not turn a tie into a miss.
    line = f"{label}: {value:.3g} (target: at {'least' if is_minimum else 'most'} {limit:g})"
    is_met = value >= limit if is_minimum else value <= limit
    print(f"\n{line}{'' if is_met else ' MISSED'}")
    if not is_met:
        misses.append(line)
