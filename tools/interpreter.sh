#!/usr/bin/env bash
# Builds the CPython that the Debian package and the image carry: tools/interpreter.sh ARCHITECTURE ROOT PREFIX
# It writes conda-forge's archives of deploy/locks/interpreter.txt to ROOT/PREFIX, trimmed and relocated to PREFIX.
#   CONDA_FORGE  the channel's address, to use a mirror
#   ARCHIVES     a directory that keeps the downloads
# It needs curl, unzip, zstd, perl and the target's strip. It runs neither Python nor a program of the target, so it works
# in the image's bare base, and for another architecture.

set -euo pipefail
shopt -s extglob
umask 022

die() {
  printf 'meshnet: %s\n' "$*" >&2
  exit 1
}

[[ $# = 3 && $3 = /* ]] || die 'usage: tools/interpreter.sh ARCHITECTURE ROOT PREFIX'
architecture=$1 prefix=$3 tree=${2%/}$3
case $architecture in
  amd64) machine=x86_64 ;;
  arm64) machine=aarch64 ;;
  *) die "there is no interpreter for $architecture: build for amd64 or arm64, or use pipx" ;;
esac
strip=$machine-linux-gnu-strip
[ "$(uname -m)" != "$machine" ] || strip='strip'

lock=$(dirname "$0")/../deploy/locks/interpreter.txt
channel=${CONDA_FORGE:-https://conda.anaconda.org/conda-forge}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
archives=${ARCHIVES:-$work}

has_digest() { [ -f "$1" ] && [ "$(sha256sum <"$1")" = "$2  -" ]; }

# fetch PATH SHA256: downloads an archive of the channel to $archives/SHA256, unless it is there.
fetch() {
  ! has_digest "$archives/$2" "$2" || return 0
  curl --fail --silent --show-error --location --retry 3 --output "$work/download" "${channel%/}/$1" ||
    die "cannot download $1: check the network, or set CONDA_FORGE to a mirror of conda-forge"
  has_digest "$work/download" "$2" ||
    die "$1 does not have the SHA-256 of deploy/locks/interpreter.txt: use another mirror in CONDA_FORGE"
  mkdir -p "$archives"
  mv "$work/download" "$archives/$2"
}

# unpack ARCHIVE DIRECTORY: a .conda file is a zip of two tar archives, for the metadata and for the files (CEP 35).
unpack() {
  local part
  mkdir "$2"
  for part in info pkg; do unzip -p "$1" "$part-*.tar.zst" | zstd -dc | tar -x --no-same-owner -C "$2"; done
}

# relocate PACKAGE FILE...: replaces the path of conda-forge's build, as conda does. Otherwise OpenSSL would load its
# configuration and its modules from /home/conda. In a binary, NULs keep each string at its length.
relocate() {
  local placeholder
  placeholder=$(sed -n '/"prefix_placeholder"/{s/.*: "\(.*\)".*/\1/p;q}' "$1/info/paths.json")
  shift
  [ -n "$placeholder" ] || return 0
  OLD=$placeholder NEW=$prefix perl -0777 -pi -e '
    if (/\A\x7fELF/) { s{\Q$ENV{OLD}\E[^\0]*}{ my $old = $&; pack "a" . length $old, $old =~ s/\Q$ENV{OLD}\E/$ENV{NEW}/gr }ge }
    else { s/\Q$ENV{OLD}\E/$ENV{NEW}/g }' "$@"
}

# install_python PACKAGE X.Y
install_python() {
  local python=python$2
  local library=$tree/lib/$python
  install -m 755 "$1/bin/$python" "$tree/bin"
  ln -s "$python" "$tree/bin/python"
  cp -r "$1/lib/$python" "$tree/lib"
  find "$library" -name __pycache__ -prune -exec rm -r {} +
  # Tests, tools for development, and conda's own additions.
  rm -r "$library"/{test,idlelib,turtledemo,pydoc_data,venv,config-*,site-packages/*,*.orig,_sysconfigdata_*_conda_*}
  rm "$library"/lib-dynload/{_test*,_ctypes_test.*,_xxtestfuzz.*,xx*}
  # These modules need libraries that the lock file omits. uuid works without _uuid.
  rm -r "$library"/{tkinter,turtle.py,sqlite3,curses}
  rm "$library"/lib-dynload/{_tkinter,_sqlite3,_curses,_curses_panel,readline,_bz2,_lzma,_uuid}.*
  find "$library" -type f -exec chmod 644 {} +
  "$strip" --strip-unneeded "$tree/bin/$python" "$library"/lib-dynload/*
  # The host's tzdata replaces conda's.
  sed -i -E "s,^( *['\"]TZPATH['\"]: ['\"])[^'\"]*,\1/usr/share/zoneinfo," "$library"/_sysconfig*
  relocate "$1" "$tree/bin/$python" "$library"/{_sysconfig*,build-details.json}
}

# install_libraries PACKAGE: installs each shared library under its soname, which has one number.
install_libraries() {
  local file
  for file in "$1"/lib/lib*.so.+([0-9]); do
    install -m 644 "$file" "$tree/lib"
    "$strip" --strip-unneeded "$tree/lib/${file##*/}"
    relocate "$1" "$tree/lib/${file##*/}"
  done
}

mkdir -p "$tree"/{bin,lib,ssl,licenses}
while read -r _ name version path sha256 _; do
  fetch "$path" "$sha256"
  unpack "$archives/$sha256" "$work/$name"
  if [ "$name" = python ]; then install_python "$work/$name" "${version%.*}"; else install_libraries "$work/$name"; fi
  cat "$work/$name"/info/licenses/* >"$tree/licenses/$name"
done < <(grep "^$architecture " "$lock")
[ -e "$tree/bin/python" ] || die "deploy/locks/interpreter.txt has no Python for $architecture: run make lock UPGRADE=1"
chmod -R go-w "$tree"

# OpenSSL trusts the host's certificate authorities. It does not read the host's openssl.cnf, which may name providers
# that were built for the host's OpenSSL.
ln -s /etc/ssl/certs "$tree/ssl/certs"
ln -s /etc/ssl/certs/ca-certificates.crt "$tree/ssl/cert.pem"

# Without this file, the packages in a user's ~/.local would take precedence over the locked ones.
echo 'include-system-site-packages = false' >"$tree/pyvenv.cfg"
