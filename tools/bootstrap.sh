#!/usr/bin/env bash
# Creates .venv with an editable install of this project: tools/bootstrap.sh demo|test|fuzz
#
# It is idempotent: stamp files in .venv record which extras were installed from which pyproject.toml.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"

venv=$repo/.venv

case ${1:-} in
  demo) what=. ;;
  test) what='.[dev]' ;;
  fuzz) what='.[dev,fuzz]' ;;
  *) die 'usage: tools/bootstrap.sh demo|test|fuzz' ;;
esac

# download_debian_pip DIRECTORY: puts the distribution's wheel of pip there. Private package lists make root unnecessary.
download_debian_pip() (
  apt=(apt-get -qq -o "Dir::State::Lists=$1/lists" -o "Dir::Cache=$1" -o "APT::Sandbox::User=$(id -un)")
  mkdir -p "$1/lists/partial" && cd "$1" || exit
  "${apt[@]}" update || true # One unreachable source does not invalidate the others.
  "${apt[@]}" download python3-pip-whl && dpkg-deb -x ./*.deb . && mv usr/share/python-wheels/pip-*.whl .
)

# install_pip_wheel DIRECTORY: runs pip from its wheel in that directory, to install that wheel. The user's settings are
# ignored, because a constraint could exclude this version.
install_pip_wheel() {
  local wheels=("$1"/pip-*.whl)
  PIP_CONFIG_FILE=/dev/null "$venv/bin/python" "${wheels[0]}/pip" --isolated install --no-index "${wheels[0]}"
}

# install_pip: installs pip into .venv from the first source that works. Debian ships ensurepip in a separate package.
install_pip() (
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  "$venv/bin/python" -Im ensurepip --default-pip ||
    "$PYTHON" -m pip --python "$venv/bin/python" install --no-input pip ||
    { download_debian_pip "$work/apt" && install_pip_wheel "$work/apt"; }
)

command -v "$PYTHON" >/dev/null || die "needs $PYTHON: please install it"
version=$("$PYTHON" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
"$PYTHON" -c 'import sys; sys.exit(sys.version_info < (3, 11))' ||
  die "needs Python 3.11 or newer, $PYTHON is $version (set PYTHON=... to use another)"

tools/deps.sh "${1/fuzz/test}"

# A virtualenv contains absolute paths, so recreate it if it was moved or created by another Python.
made_by="$repo $version $("$PYTHON" -c 'import sys; print(sys.base_prefix)')"
if [ "$(cat "$venv/.made-by" 2>/dev/null)" != "$made_by" ] || ! "$venv/bin/python" -c 'import pip' 2>/dev/null; then
  say "creating .venv with $PYTHON ($version)"
  "$PYTHON" -m venv --clear --without-pip "$venv"
  quietly "$venv/install.log" install_pip ||
    die "cannot install pip into .venv: install the package python3-venv, or set PYTHON=... to use another Python"
  echo "$made_by" >"$venv/.made-by"
fi

hash=$(sha256sum pyproject.toml | cut -d ' ' -f 1)
if [ "$(cat "$venv/.installed-$1" 2>/dev/null)" = "$hash" ]; then
  exit 0
fi

say "installing meshnet with its dependencies into .venv (log: .venv/install.log)"
SECONDS=0
# A distribution under the former name, meshnet, would own the same files.
"$venv/bin/python" -m pip uninstall -qy meshnet >/dev/null 2>&1 || true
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

# The test extras include the demo's packages, and the fuzz extras include the test extras.
echo "$hash" >"$venv/.installed-$1"
[ "$1" = demo ] || echo "$hash" >"$venv/.installed-demo"
[ "$1" != fuzz ] || echo "$hash" >"$venv/.installed-test"
say "installed in $SECONDS s"
