#!/usr/bin/env bash
# Creates .venv/AGE-python with a Python of conda-forge, through micromamba: tools/other-python.sh AGE
#   oldest  the oldest Python that pyproject.toml allows
#   newest  the newest Python of conda-forge
# `make deep` runs the unit tests and the examples with its bin/pytest. Each run recreates it.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"

case $* in
  oldest) package=python=$(sed -n 's/^requires-python = ">=\(.*\)"/\1/p' pyproject.toml) ;;
  newest) package=python ;;
  *) die 'usage: tools/other-python.sh oldest|newest' ;;
esac
command -v micromamba >/dev/null || die 'needs micromamba: please install it'

venv=$repo/.venv/$1-python
rm -rf "$venv"
mkdir -p "$venv"
log=$venv/install.log

say "fetching the $1 Python from conda-forge into .venv/$1-python"
quietly "$log" env MAMBA_REGISTER_ENVS=false micromamba create -y -r "$venv/mamba" -p "$venv/conda" \
  --override-channels -c conda-forge "$package"
say "installing meshnet with its dependencies for $("$venv/conda/bin/python" --version)"
quietly "$log" "$venv/conda/bin/python" -m venv "$venv"
quietly "$log" "$venv/bin/python" -m pip install --no-input --no-compile -e '.[dev]'
# Some examples need Open vSwitch, which the tests look for in their own virtualenv.
tools/engines.sh test
ln -s ../engines "$venv/engines"
