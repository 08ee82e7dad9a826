#!/usr/bin/env bash
# Builds a bare Debian with systemd, but without Python, in .venv/engines/debian/SUITE: tools/debian-root.sh SUITE
# tests/netns/fixtures/debian.py boots it. The root appears only when it is complete, and is rebuilt when this script changes.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=tools/lend.sh
. "$repo/tools/lend.sh"

[[ ${1:-} =~ ^[a-z]+$ ]] || die 'usage: tools/debian-root.sh SUITE'
suite=$1 part=$repo/.venv/engines/debian/$1
stamp=$(sha256sum <tools/debian-root.sh)
[ "$(cat "$part/.stamp" 2>/dev/null)" != "$stamp" ] || exit 0

command -v mmdebstrap >/dev/null || die 'needs mmdebstrap: please install it'
mirror=$(apt_mirror "$suite")
[ -n "$mirror" ] || die "this host has no apt sources of a distribution to take $suite from"

umask 022
mkdir -p "${part%/*}"
work=$(mktemp -d "$part.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT
root=$work/root

say "building Debian $suite with systemd in .venv/engines/debian"
apt_acquire_settings >"$work/apt.conf"
# The namespaces keep the mounts and processes of mmdebstrap from outliving this script.
quietly "$work/log" unshare --mount --pid --fork --kill-child --mount-proc \
  mmdebstrap --mode=root --variant=apt --include=ca-certificates,dbus,systemd-sysv --dpkgopt=force-unsafe-io \
  --aptopt="$work/apt.conf" --aptopt='APT::Sandbox::User "root"' "$suite" "$root" "deb $mirror $suite main"

# These units would configure the kernel or the console, which the hosts share with this machine.
systemctl_mask() { for unit; do ln -s /dev/null "$root/etc/systemd/system/$unit"; done; }
systemctl_mask systemd-{binfmt,modules-load,pstore,random-seed,remount-fs,sysctl}.service systemd-journald-audit.socket \
  proc-sys-fs-binfmt_misc.automount {dev-hugepages,sys-fs-fuse-connections,sys-kernel-{config,debug,tracing}}.mount \
  modprobe@.service getty.target timers.target

lend_network "$root"
{ lend_apt "$root" "$suite"; lend_pip "$root"; } | sort -u >"$root/.lent-directories"
echo "$stamp" >"$root/.stamp"
rm -rf --one-file-system "$part"
mv -T "$root" "$part"
