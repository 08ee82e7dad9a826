#!/usr/bin/env bash
# Creates the virtualenv .venv/AGE-python, in which the runner repeats some tests: tools/other-python.sh AGE
#   oldest  the oldest Python that pyproject.toml allows: the distribution's, or else conda-forge's
#   newest  the newest Python of conda-forge
# Each run recreates it.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"

case $* in
  oldest) version=$(sed -n 's/^requires-python = ">=\(.*\)"/\1/p' pyproject.toml) ;;
  newest) version= ;;
  *) die 'usage: tools/other-python.sh oldest|newest' ;;
esac

venv=$repo/.venv/$1-python
rm -rf "$venv"
mkdir -p "$venv"
log=$venv/install.log

python=/usr/bin/python$version
if [ -z "$version" ] || [ ! -x "$python" ]; then
  command -v micromamba >/dev/null || die 'needs micromamba: please install it'
  say "fetching the $1 Python from conda-forge into .venv/$1-python"
  quietly "$log" env MAMBA_REGISTER_ENVS=false micromamba create -y -r "$venv/mamba" -p "$venv/conda" \
    --override-channels -c conda-forge "python${version:+=$version}"
  python=$venv/conda/bin/python
fi
say "installing meshnet with its dependencies for $("$python" --version)"
quietly "$log" "$python" -m venv --without-pip "$venv"
quietly "$log" .venv/bin/uv pip install --python "$venv" -e '.[dev]'
# A node that compiles its modules keeps some of that memory.
quietly "$log" "$venv/bin/python" -m compileall -q meshnet
quietly "$log" "$venv/bin/python" -c 'import meshnet.http.server, meshnet.node.__main__'
# Some examples need Open vSwitch, which the tests look for in their own virtualenv.
tools/engines.sh test
ln -s ../engines "$venv/engines"
