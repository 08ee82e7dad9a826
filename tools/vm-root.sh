#!/usr/bin/env bash
# Unpacks a Debian 12 without a compiler into .venv/engines/vm/root-ARCHITECTURE: tools/vm-root.sh ARCHITECTURE
# It has a minimal system without Python, and what the Debian package depends on. tests/vm/test_vm_arm64.py boots it.
# The root appears only when it is complete, and is rebuilt when this script changes.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=tools/lend.sh
. "$repo/tools/lend.sh"

[[ ${1:-} =~ ^[a-z0-9]+$ ]] || die 'usage: tools/vm-root.sh ARCHITECTURE'
suite=bookworm part=$repo/.venv/engines/vm/root-$1
stamp=$(sha256sum <tools/vm-root.sh)
[ "$(cat "$part/.stamp" 2>/dev/null)" != "$stamp" ] || exit 0

command -v mmdebstrap >/dev/null || die 'needs mmdebstrap: please install it'
mirror=$(apt_mirror "$suite")
[ -n "$mirror" ] || die "this host has no apt sources of a distribution to take $suite from"

umask 022
mkdir -p "${part%/*}"
work=$(mktemp -d "$part.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT
root=$work/root

say "unpacking Debian $suite for $1 into .venv/engines/vm"
apt_acquire_settings >"$work/apt.conf"
# The guide's commands install recommended packages too, so a compiler among them would show. The kernel loads modules
# with kmod.
# shellcheck disable=SC2016  # mmdebstrap passes the root to its hooks as $1.
quietly "$work/log" mmdebstrap --mode=root --variant=extract --architectures="$1" --skip=check/qemu \
  --aptopt="$work/apt.conf" --aptopt='APT::Sandbox::User "root"' --aptopt='APT::Install-Recommends "true"' \
  --include="?essential" --include="apt kmod mount iproute2 iputils-ping nftables" \
  --setup-hook='for name in bin lib lib64 sbin; do mkdir -p "$1/usr/$name"; ln -s "usr/$name" "$1/$name"; done' \
  --extract-hook='for package in "$1"/var/cache/apt/archives/*.deb; do
      dpkg-deb --field "$package"; printf "Status: install ok installed\n\n"
    done >"$1/var/lib/dpkg/status"' \
  "$suite" "$root" "deb $mirror $suite main"

# The host cannot run the packages' installation scripts, and an emulator would need minutes for them.
cp "$root/usr/share/base-passwd/passwd.master" "$root/etc/passwd"
cp "$root/usr/share/base-passwd/group.master" "$root/etc/group"
echo '127.0.0.1 localhost' >"$root/etc/hosts"
ln -s mawk "$root/usr/bin/awk"
mkdir -p "$root"/usr/local/bin "$root"/opt
# The guest has no network.
: >"$root/etc/apt/sources.list"
rm -rf "$root"/usr/share/{doc,info,locale,man}/*

echo "$stamp" >"$root/.stamp"
rm -rf --one-file-system "$part"
mv -T "$root" "$part"
