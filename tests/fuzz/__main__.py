"""Fuzz the parsers with atheris and add new inputs to the corpus (`make fuzz`).

Each parser runs for the given number of minutes. A failing input is added to the corpus, so the
fuzz tier fails until the bug is fixed. Other inputs are added only if they increase coverage.

The regular tests do not use atheris, which is 35 MB, runs only on x86-64 and is not deterministic.
However, only coverage-guided fuzzing finds mutually consistent lengths, tags and sequence numbers.
"""

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path

from fuzz.harness import Harness, list_harnesses, load

MAX_INPUT_BYTES = 4096
TIMEOUT_S = 10
"""An input that takes longer counts as a failure."""


def explore(harness: Harness, minutes: float) -> bool:
    """Fuzz one parser and extend its corpus; return False if a failing input was found."""
    with tempfile.TemporaryDirectory() as scratch:
        known, found, failed = (Path(scratch, name) for name in ("known", "found", "failed"))
        for directory in (known, found, failed):
            directory.mkdir()
        for number, data in enumerate(harness.inputs()):
            (known / str(number)).write_bytes(data)
        before = {path.name for path in known.iterdir()}
        _run_atheris(
            harness,
            f"-max_total_time={int(60 * minutes)}",
            f"-max_len={MAX_INPUT_BYTES}",
            f"-timeout={TIMEOUT_S}",
            f"-artifact_prefix={failed}/",
            "-print_final_stats=1",
            str(found),
            str(known),
        )
        _run_atheris(harness, "-merge=1", "-use_counters=0", str(known), str(found), quiet=True)
        new_inputs = [path for path in known.iterdir() if path.name not in before]
        failures = list(failed.iterdir())
        for path in [*new_inputs, *failures]:
            saved = harness.save(path.read_bytes())
            print(f"{harness.name}: {'FAILS' if path in failures else 'new'}: {saved}")
        return not failures


def _run_atheris(harness: Harness, *flags: str, quiet: bool = False) -> None:
    output = subprocess.DEVNULL if quiet else None
    command = [sys.executable, "-m", "fuzz.explore", harness.name, *flags]
    subprocess.run(command, check=False, stdout=output, stderr=output)


def main() -> None:
    parser = argparse.ArgumentParser(prog="fuzz", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("parsers", nargs="*", metavar="PARSER", help=", ".join(list_harnesses()))
    parser.add_argument("--minutes", type=float, default=1.0, help="time per parser (default: 1)")
    options = parser.parse_args()
    unknown = set(options.parsers) - set(list_harnesses())
    if unknown:
        parser.error(
            f"unknown parser {', '.join(sorted(unknown))}: choose from "
            f"{', '.join(list_harnesses())}"
        )
    harnesses = [load(name) for name in options.parsers or list_harnesses()]
    passed = [explore(harness, options.minutes) for harness in harnesses]
    sys.exit(not all(passed))


if __name__ == "__main__":
    main()
