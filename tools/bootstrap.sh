#!/usr/bin/env bash
# Creates .venv with an editable install of this project: tools/bootstrap.sh demo|test|fuzz|bench
#
# It is idempotent: stamp files in .venv record which extras were installed from which pyproject.toml.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"

venv=$repo/.venv

case ${1:-} in
  demo) what=. ;;
  test) what='.[dev]' ;;
  fuzz | bench) what=".[dev,$1]" ;;
  *) die 'usage: tools/bootstrap.sh demo|test|fuzz|bench' ;;
esac

version=$("$PYTHON" -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null) || true
printf '%s\n' "$python_version" "$version" | sort --check=quiet --version-sort ||
  die "needs Python $python_version: run 'uv python install $python_version', or pass an installed one as PYTHON=PATH"

if [ "$1" = demo ]; then tools/deps.sh demo; else tools/deps.sh test; fi

# A virtualenv contains absolute paths, so recreate it if it was moved or created by another Python.
made_by="$repo $version $("$PYTHON" -c 'import sys; print(sys.base_prefix)')"
if [ "$(cat "$venv/.made-by" 2>/dev/null)" != "$made_by" ] || ! "$venv/bin/python" -c 'import pip' 2>/dev/null; then
  say "creating .venv with $PYTHON ($version)"
  "$PYTHON" -m venv --clear "$venv" >/dev/null ||
    die "cannot create .venv: install the package python$version-venv, or pass another Python as PYTHON=PATH"
  echo "$made_by" >"$venv/.made-by"
fi

hash=$(sha256sum pyproject.toml | cut -d ' ' -f 1)
if [ "$(cat "$venv/.installed-$1" 2>/dev/null)" = "$hash" ]; then
  exit 0
fi

say "installing meshnet with its dependencies into .venv (log: .venv/install.log)"
SECONDS=0
: >"$venv/install.log" # Create it now, because tail may start before pip.
"$venv/bin/python" -m pip install --no-input --disable-pip-version-check -e "$what" \
  >"$venv/install.log" 2>&1 </dev/null &
pip=$!
# Show each package as pip reaches it. The second pattern matches a package from a local directory.
tail -n +1 -f --pid="$pip" "$venv/install.log" 2>/dev/null |
  sed -nuE 's/^Collecting ([A-Za-z0-9._-]+).*/  \1/p; s,^Processing .*/([A-Za-z0-9._]+)-[0-9].*,  \1,p'
if ! wait "$pip"; then
  tail -n 25 "$venv/install.log" >&2
  die 'pip could not install meshnet'
fi

# The test extras include the demo's packages, and the other extras include the test extras.
echo "$hash" >"$venv/.installed-$1"
[ "$1" = demo ] || echo "$hash" >"$venv/.installed-demo"
[ "$1" = demo ] || echo "$hash" >"$venv/.installed-test"
say "installed in $SECONDS s"
