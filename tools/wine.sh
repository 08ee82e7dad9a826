#!/usr/bin/env bash
# Prepares Windows's CPython under Debian 13's wine in .venv/engines/wine, through micromamba: tools/wine.sh
#
# Its program `python` runs the work tree's meshnet. Nothing is installed, and no binfmt handler is registered.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=tools/lend.sh
. "$repo/tools/lend.sh"

# conda-forge's newest Python for Windows. When it is that of .python-version, delete tests/meta/test_windows_python.py.
version=3.14
# Debian 12's wine 8 crashes in CopyFile2 and WMI, which Python calls.
suite=trixie

[ $# = 0 ] || die 'usage: tools/wine.sh'
if [ "$(uname -m)" != x86_64 ] || ! command -v micromamba >/dev/null || ! command -v apt-get >/dev/null; then
  say 'wine needs an x86-64 machine with micromamba and apt-get; the tests for Windows are skipped' >&2
  exit 0
fi

wine=$repo/.venv/engines/wine
# The result contains absolute paths.
stamp=$(cat - pyproject.toml tools/wine.sh <<<"$repo" | sha256sum)
[ "$(cat "$wine/stamp" 2>/dev/null)" != "$stamp" ] || exit 0
rm -rf "$wine"
mkdir -p "$wine"/apt/{lists,archives}/partial
log=$wine/log

say "unpacking the wine of Debian $suite into .venv/engines/wine"
mirror=$(apt_mirror "$suite")
[ -n "$mirror" ] || die "this host has no apt sources of a distribution to take $suite from"
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" >"$wine/apt/sources.list"
apt=(
  apt-get -qq -o "Dir::Etc::SourceList=$wine/apt/sources.list" -o Dir::Etc::SourceParts=/dev/null
  -o Dir::State::status=/dev/null -o "Dir::State=$wine/apt" -o "Dir::Cache=$wine/apt"
  -o "APT::Sandbox::User=$(id -un)" -o Acquire::Languages=none
)
quietly "$log" "${apt[@]}" --error-on=any update
# The other dependencies of libwine serve sound, graphics and devices.
packages=(
  wine64 libwine libunwind8 libz-mingw-w64 libc6
  libfreetype6 libbrotli1 libpng16-16t64 # Without FreeType, each program prints a warning.
  libfontconfig1 libexpat1               # With FreeType alone, wine calls a null pointer.
  patchelf libstdc++6
)
(cd "$wine/apt" && quietly "$log" "${apt[@]}" download "${packages[@]}")
for package in "$wine"/apt/*.deb; do
  dpkg-deb -x "$package" "$wine"
done
rm -rf "$wine/apt"

# The host's C library may be too old. Wine executes these programs itself, so no wrapper can select their loader.
libraries=$wine/usr/lib/x86_64-linux-gnu
loader=$libraries/ld-linux-x86-64.so.2
for program in "$wine"/usr/lib/wine/{wine64,wineserver64}; do
  "$loader" --library-path "$libraries" "$wine/usr/bin/patchelf" --set-interpreter "$loader" --force-rpath \
    --set-rpath "$libraries" "$program"
done
# Debian's launcher of the server has absolute paths.
ln -sf wineserver64 "$wine/usr/lib/wine/wineserver"
# Outside /usr, wine looks for its data in this subdirectory.
ln -s . "$wine/usr/share/wine/wine"
# The installation script of libwine would provide this library.
install -Dt "$wine/prefix/drive_c/windows/system32" "$wine/usr/x86_64-w64-mingw32/lib/zlib1.dll"
# Fontconfig prints an error if it finds no configuration.
echo '<fontconfig><cachedir prefix="relative">font-cache</cachedir></fontconfig>' >"$wine/fonts.conf"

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
export WINEPREFIX="$wine/prefix" WINEDEBUG=-all FONTCONFIG_FILE="$wine/fonts.conf"
# An explorer.exe that cannot create the desktop starts another one, without limit.
export WINEDLLOVERRIDES='explorer.exe,mscoree,mshtml,winedbg.exe,winemenubuilder.exe='
export WINEPATH="Z:$wine/conda/Library/bin"
export PYTHONUTF8=1 # The default of Python 3.15 (PEP 686).
exec "$wine/usr/lib/wine/wine64" "$wine/conda/python.exe" "$@"
END
say "creating wine's prefix"
quietly "$log" "$wine/python" -c 'import hypothesis, nacl.bindings'
echo "$stamp" >"$wine/stamp"
