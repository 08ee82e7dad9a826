"""Runs atheris once with the given libFuzzer flags: `python -m fuzz.explore PARSER [FLAG...]`.

This needs a separate process because libFuzzer exits the process that it runs in.
"""

import shlex
import sys

import atheris

from fuzz.harness import load


def main() -> None:
    name, *flags = sys.argv[1:]
    with atheris.instrument_imports(include=["meshnet"]):
        check = load(name).check
    # With -merge, libFuzzer re-executes its own command line through a shell.
    command = shlex.join([sys.executable, "-m", "fuzz.explore", name])
    atheris.Setup([command, *flags], check)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
