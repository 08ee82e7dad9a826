#!/usr/bin/env bash
# Prepares Windows's CPython under Debian's wine in .venv/engines/wine, through micromamba: tools/wine.sh
#
# Its program `python` runs the work tree's meshnet. Nothing is installed, and no binfmt handler is registered.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"

[ $# = 0 ] || die 'usage: tools/wine.sh'
if [ "$(uname -m)" != x86_64 ] || ! command -v micromamba >/dev/null || ! command -v apt-get >/dev/null; then
  say 'wine needs an x86-64 machine with micromamba and apt-get; the tests for Windows are skipped' >&2
  exit 0
fi

wine=$repo/.venv/engines/wine
version=3.11 # Later ones call CopyFile2 and WMI, which crash wine 8.
stamp=$(cat pyproject.toml tools/wine.sh | sha256sum)
[ "$(cat "$wine/stamp" 2>/dev/null)" != "$stamp" ] || exit 0
rm -rf "$wine"
mkdir -p "$wine"
log=$wine/log

# The other dependencies of libwine serve sound, graphics and devices.
say 'unpacking wine into .venv/engines/wine'
(cd "$wine" && quietly "$log" apt-get -qq -o APT::Sandbox::User="$(id -un)" download wine64 libwine libunwind8 libz-mingw-w64)
for package in "$wine"/*.deb; do
  dpkg-deb -x "$package" "$wine"
  rm "$package"
done
# Debian's launcher of the server has absolute paths.
ln -sf wineserver64 "$wine/usr/lib/wine/wineserver"
# The installation script of libwine would provide this library.
install -Dt "$wine/prefix/drive_c/windows/system32" "$wine/usr/x86_64-w64-mingw32/lib/zlib1.dll"

say "fetching Python $version for Windows from conda-forge, and the wheels of meshnet's dependencies"
quietly "$log" env MAMBA_REGISTER_ENVS=false micromamba create -y -r "$wine/mamba" -p "$wine/conda" --platform win-64 \
  --override-channels -c conda-forge "python=$version"
rm -rf "$wine/mamba"
# Unlike pip, uv evaluates environment markers for the target platform.
quietly "$log" .venv/bin/uv pip install --python .venv --target "$wine/conda/Lib/site-packages" --link-mode copy \
  --python-platform windows --python-version "$version" --only-binary :all: -r pyproject.toml --group portable-tests
echo "Z:$repo" >"$wine/conda/Lib/site-packages/meshnet.pth"

install /dev/stdin "$wine/python" <<'END'
#!/bin/sh
wine=$(dirname "$(readlink -f "$0")")
export WINEPREFIX="$wine/prefix" WINEDEBUG=-all WINEDLLOVERRIDES='mscoree,mshtml,winedbg.exe,winemenubuilder.exe='
export WINEPATH="Z:$wine/conda/Library/bin"
export LD_LIBRARY_PATH="$wine/usr/lib/x86_64-linux-gnu"
exec "$wine/usr/lib/wine/wine64" "$wine/conda/python.exe" "$@"
END
say "creating wine's prefix"
# Python cannot start under wine if a standard stream is a regular file.
"$wine/python" -c 'import hypothesis, nacl.bindings' </dev/null 2>&1 | cat >>"$log" || die "Python fails under wine: see $log"
echo "$stamp" >"$wine/stamp"
