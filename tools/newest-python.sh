#!/usr/bin/env bash
# Runs the unit tests and the examples on the newest Python of conda-forge, through micromamba: tools/newest-python.sh
#
# Each run recreates .venv/newest-python, and leaves it so that a failure can be reproduced with its bin/pytest.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"

[ $# = 0 ] || die 'usage: tools/newest-python.sh'
command -v micromamba >/dev/null || die 'needs micromamba: please install it'

venv=$repo/.venv/newest-python
rm -rf "$venv"
mkdir -p "$venv"
log=$venv/install.log

say 'fetching the newest Python from conda-forge into .venv/newest-python'
quietly "$log" env MAMBA_REGISTER_ENVS=false micromamba create -y -r "$venv/mamba" -p "$venv/conda" \
  --override-channels -c conda-forge python
say "installing meshnet with its dependencies for $("$venv/conda/bin/python" --version)"
quietly "$log" "$venv/conda/bin/python" -m venv "$venv"
quietly "$log" "$venv/bin/python" -m pip install --no-input --no-compile -e '.[dev]'
# Some examples need Open vSwitch, which the tests look for in their own virtualenv.
tools/engines.sh test
ln -s ../engines "$venv/engines"

# Without cached bytecode, each process of the tests would compile all that it imports.
unset PYTHONDONTWRITEBYTECODE
# pytest turns warnings into errors only in its own process, but the examples run in others.
export PYTHONWARNINGS=error::DeprecationWarning
"$venv/bin/pytest" -n auto --dist worksteal tests/unit tests/loopback/test_examples.py
"$venv/bin/pytest" tests/netns/test_netns_{examples,layers,programs}.py -k 'example or layers'
