#!/usr/bin/env bash
# Installs the Debian packages that a purpose lacks: tools/deps.sh demo|test|system|deep
#   demo    the tools that `make demo` needs
#   test    the demo's tools, and the small tools that tests use; tools/engines.sh unpacks the large ones
#   system  also a browser, the distribution's Python and the C library's development files
#   deep    also QEMU, mmdebstrap for Debian's root file systems, cpio for tools/vm.sh, and npm for the manual's search
# It removes nothing and starts no daemon. Without root or a working apt-get, it names the packages to install.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"

demo_tools='iproute2 iputils-ping iperf3'
test_tools='bind9-dnsutils binutils curl dnsmasq-base dnsperf ethtool iputils-arping kmod musl-tools netbase nftables openssh-client procps slirp4netns tcpdump unzip zstd'
# Without a font, text has no size in the browser. ufw, firewalld and Compose 1 run on Debian's Python, and
# Compose also needs its distutils. The installer's tests link shared libraries.
system_tools='chromium-headless-shell fonts-dejavu-core libc6-dev python3-setuptools'
deep_tools='cpio mmdebstrap npm qemu-system-arm qemu-system-x86'

# Check for the program, not the package, so that other installation methods count too.
is_there() {
  case $1 in
    bind9-dnsutils) command -v dig ;;
    chromium-headless-shell) command -v chromium-headless-shell || command -v chromium || command -v chromium-browser ;;
    fonts-dejavu-core) [ -n "$(find /usr/share/fonts -name '*.[ot]tf' -print -quit)" ] ;;
    dnsmasq-base) command -v dnsmasq ;;
    binutils) command -v as ;; # musl-gcc needs it, and Debian 13 does not install it with musl-tools.
    musl-tools) command -v musl-gcc ;;
    iproute2) command -v ip ;;
    iputils-ping) command -v ping ;;
    iputils-arping) command -v arping ;;
    kmod) command -v modprobe ;;
    netbase) [ -s /etc/protocols ] ;; # nftables recommends it, and needs it to reload its own listing.
    nftables) command -v nft ;;
    openssh-client) command -v ssh ;;
    libc6-dev) [ -e "$(cc -print-file-name=crti.o)" ] ;;
    python3-setuptools) /usr/bin/python3 -c 'import distutils.spawn' ;;
    qemu-system-x86) command -v qemu-system-x86_64 ;;
    qemu-system-arm) command -v qemu-system-aarch64 ;;
    procps) command -v sysctl ;;
    *) command -v "$1" ;;
  esac >/dev/null 2>&1
}

# lacking PACKAGE...: prints the packages that are missing.
lacking() {
  local package out=()
  for package; do
    is_there "$package" || out+=("$package")
  done
  echo "${out[*]}"
}

case ${1:-} in
  demo) wanted=$demo_tools ;;
  test) wanted="$demo_tools $test_tools" ;;
  system) wanted="$demo_tools $test_tools $system_tools" ;;
  deep) wanted="$demo_tools $test_tools $system_tools $deep_tools" ;;
  *) die 'usage: tools/deps.sh demo|test|system|deep' ;;
esac

# shellcheck disable=SC2086  # word splitting is intended
read -ra missing <<<"$(lacking $wanted)"
[ ${#missing[@]} != 0 ] || exit 0

if is_root && command -v apt-get >/dev/null; then
  # The demo and the quick suite can do without the packages, but CI must not skip tests because a mirror is down.
  apt_install "${missing[@]}" || [ "$1" = demo ] || { [ "$1" = test ] && ! in_ci; } ||
    die "apt-get could not install ${missing[*]}"
fi

# shellcheck disable=SC2086  # word splitting is intended
absent=$(lacking $wanted)
[ -n "$absent" ] || exit 0
# The demo reports what it skips.
[ "$1" = demo ] || say "tests that need these missing Debian packages are skipped: $absent" >&2
