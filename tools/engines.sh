#!/usr/bin/env bash
# Unpacks the large programs that a test suite needs into .venv/engines: tools/engines.sh test|system|deep|bench
#   test    Open vSwitch, promtool, systemd-analyze
#   system  also systemd-resolved, dockerd, podman, the CNI plugins, busybox, Compose, ufw and firewalld
#   deep    also User-Mode Linux, keepalived, Avahi, the Kubernetes test clusters and actionlint (tools/kubernetes.sh),
#           Debian's nft and newest Docker (tools/vm.sh), and conda-forge's Compose
#   bench   also Debian 12's kernel, HAProxy, wrk, nginx, redis, PostgreSQL, the tunnels that benchmarks/compare.py compares,
#           and Debian's newest NATS and Valkey (tools/vm.sh)
# tests/support/engines.py finds them there. Nothing is installed, so the host's services are not affected. A program that
# the host already has is not unpacked.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"

[[ ${1:-} =~ ^(test|system|deep|bench)$ ]] || die 'usage: tools/engines.sh test|system|deep|bench'
engines=$repo/.venv/engines

# A container image disables apt's binary cache, so each call of apt would parse all package lists again.
cache=$(mktemp -d)
trap 'rm -rf "$cache"' EXIT
apt_options=(-o "Dir::Cache::pkgcache=$cache/pkgcache.bin" -o "Dir::Cache::srcpkgcache=$cache/srcpkgcache.bin")

# An awk condition on the name ($2) of a missing dependency: by default, only libraries are unpacked with a package.
# shellcheck disable=SC2016  # awk expands it
wanted='$2 ~ /^lib/ && $2 !~ /^libjs-/'

# fetch FOLDER LOG PACKAGE...: downloads the packages into FOLDER and unpacks them. It is called in a condition, where
# `set -e` has no effect, so each step handles its own failure.
fetch() {
  local folder=$1 log=$2 dependencies package
  shift 2
  dependencies=$(apt-get "${apt_options[@]}" -s install --no-install-recommends "$1" 2>>"$log" |
    awk "/^Inst / && $wanted { print \$2 }") || return
  # shellcheck disable=SC2086  # word splitting is intended
  (cd "$folder" && quietly "$log" apt-get "${apt_options[@]}" -qq -o APT::Sandbox::User=root download "$@" $dependencies) || return
  for package in "$folder"/*.deb; do
    dpkg-deb -x "$package" "$engines" || return
  done
}

# get PROGRAM PACKAGE...: unpacks the packages, with the dependencies of the first that this host lacks.
get() {
  local program=$1 packages log
  shift
  if command -v "$program" >/dev/null || [ -e "$engines/.$program" ]; then return 0; fi
  if ! command -v apt-get >/dev/null; then
    say "no $program here, and no apt-get to fetch it; tests that need it are skipped" >&2
    return 0
  fi
  say "unpacking $* into .venv/engines"
  packages=$(mktemp -d) log=$engines/log
  mkdir -p "$engines"
  : >"$log"
  if fetch "$packages" "$log" "$@"; then
    touch "$engines/.$program"
  else
    say "could not fetch $*; tests that need $program are skipped" >&2
  fi
  rm -rf "$packages"
}

# Debian 12's Compose is 1.29.
get_current_compose() {
  local work status=0
  [ ! -e "$engines/current-compose" ] || return 0
  work=$(mktemp -d)
  quietly "$work/log" env MAMBA_REGISTER_ENVS=false micromamba create -y -r "$work/mamba" -p "$work/conda" \
    --override-channels -c conda-forge --no-deps 'docker-compose>=2.36' &&
    install -Dt "$engines/current-compose" "$(find "$work/conda" -type f -name docker-compose -print -quit)" || status=$?
  rm -rf "$work"
  return "$status"
}

# A new machine has no package lists, and stale lists name packages that the mirror has dropped.
if is_root && command -v apt-get >/dev/null && [ ! -e "$engines" ]; then
  log=$(mktemp)
  quietly "$log" apt-get -qq -o DPkg::Lock::Timeout=120 update || say 'apt-get update failed; trying with the old lists'
  rm -f "$log"
fi
# Since Debian 13 promtool has a package of its own.
promtool=$(apt-cache "${apt_options[@]}" --names-only search '^promtool$' 2>/dev/null | cut -d ' ' -f 1) || promtool=

get ovs-vswitchd openvswitch-switch openvswitch-common
get promtool "${promtool:-prometheus}"
get systemd-analyze systemd
[ "$1" != test ] || exit 0

# Unpack these separately: their libsystemd-shared may be newer than the host's systemd supports.
(
  engines=$engines/resolved
  get systemd-resolved systemd-resolved libsystemd-shared
  get dbus-daemon dbus-daemon
)
get podman podman conmon netavark
get cni-portmap containernetworking-plugins
get busybox-static busybox-static
get dockerd docker.io containerd runc iptables
# Since Debian 13 the client has a package of its own.
if [ -n "$(apt-cache "${apt_options[@]}" --names-only search '^docker-cli$' 2>/dev/null)" ]; then get docker docker-cli; fi
if [ -e "$engines/.dockerd" ]; then
  # The package creates these links in its installation scripts.
  ln -sf xtables-nft-multi "$engines/usr/sbin/iptables"
  ln -sf xtables-nft-multi "$engines/usr/sbin/ip6tables"
fi
# tests/netns/fixtures/compose.py runs Compose, and the servers of examples/compose, from this tree.
(
  engines=$engines/compose
  # shellcheck disable=SC2016  # awk expands it
  wanted='$2 ~ /^(lib|python3-)/'
  get compose-package docker-compose
  get nginx-package nginx
  get redis-package redis-tools
  get memcached-package memcached
)
# tests/netns/fixtures/firewalls.py overlays this tree on a test host's /usr. The names given to `get` are not programs, because
# the tests need the packages' default configuration even if the host has these firewalls.
(
  engines=$engines/firewalls
  # firewalld does not consult polkit for root, so polkit and the init system that it depends on are left out.
  # shellcheck disable=SC2016  # awk expands it
  wanted='$2 ~ /^(lib|python3-|gir1)/'
  get iptables-package iptables
  get dbus-package dbus-daemon
  get netbase-package netbase
  get ufw-package ufw
  get firewalld-package firewalld
  if [ -e "$engines/.iptables-package" ]; then
    for program in ip{,6}tables{,-restore,-save}; do ln -sf xtables-nft-multi "$engines/usr/sbin/$program"; done
  fi
)
[ "$1" != system ] || exit 0

get linux.uml user-mode-linux
get keepalived keepalived
get avahi-daemon avahi-daemon
# The parts are prepared concurrently, because each spends much of its time downloading.
if is_root; then
  for part in programs helm host-root image-base kubeadm proxy-base actionlint; do
    tools/kubernetes.sh "$part" || say "could not prepare $part for Kubernetes; the tests that need it are skipped" >&2 &
  done
  { tools/vm.sh docker-forky && get_current_compose; } ||
    say "could not prepare the current Docker and Compose; their tests are skipped" >&2 &
  tools/vm.sh nft-{bookworm,trixie} || say "could not prepare Debian's nft; its tests are skipped" >&2
  wait
fi
[ "$1" != deep ] || exit 0

! is_root || tools/vm.sh kernel-bookworm || say "could not prepare Debian's kernel; its benchmarks are skipped" >&2
tools/vm.sh {nats,valkey}-forky || say "could not prepare NATS and Valkey; their benchmarks are skipped" >&2
get haproxy haproxy
get wrk wrk
get nginx nginx
# redis-server is a link to a program in redis-tools, which also depends on the libraries.
get redis-server redis-tools redis-server
get wg wireguard-tools
get wireguard-go wireguard-go
get nebula nebula
get tincd tinc
get fastd fastd
# The server's package is named after its major version, and installs its programs outside the PATH.
if ! compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null; then
  postgres=$(apt-cache depends postgresql 2>/dev/null | awk '/Depends: postgresql-[0-9]/ { print $2 }') || postgres=
  get initdb "${postgres:-postgresql}" "${postgres/-/-client-}"
fi
