#!/usr/bin/env bash
# Prepares parts of Debian's releases in .venv/engines/vm: tools/vm.sh PART...
#   kernel-SUITE[-ARCHITECTURE]  the kernel, its modules, and an initramfs that mounts the root file system by 9p
#   nft-SUITE                    nft with its libraries
#   pasta-SUITE                  pasta with its libraries
#   nats-SUITE, valkey-SUITE     nats-server or valkey-server with its libraries
#   docker-SUITE                 dockerd, its client and containerd, which run with this host's libraries and runc
# tests/vm/machine.py boots the kernels. A part appears only when it is complete, and a part that exists is kept.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=tools/lend.sh
. "$repo/tools/lend.sh"

parts=$repo/.venv/engines/vm
umask 022
mkdir -p "$parts"
work=$(mktemp -d "$parts/.work.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT
root=$work/root

# use_suite SUITE ARCHITECTURE: points apt at that release, with this host's mirror and keys but a state of its own.
use_suite() {
  local mirror
  mirror=$(apt_mirror "$1")
  [ -n "$mirror" ] || die "this host has no apt sources of a distribution to take $1 from"
  rm -rf "$work/apt"
  mkdir -p "$work"/apt/{lists,archives}/partial
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $1 main" >"$work/apt/sources.list"
  apt_options=(
    -o "Dir::Etc::SourceList=$work/apt/sources.list" -o Dir::Etc::SourceParts=/dev/null -o Dir::State::status=/dev/null
    -o "Dir::State=$work/apt" -o "Dir::Cache=$work/apt" -o Dir::Cache::pkgcache=pkgcache.bin
    -o "APT::Architecture=$2" -o "APT::Architectures=$2" -o APT::Sandbox::User=root -o Acquire::Languages=none
  )
  quietly "$work/log" apt-get "${apt_options[@]}" -qq --error-on=any update
}

# unpack DIRECTORY PACKAGE...
unpack() {
  local directory=$1 package
  shift
  mkdir -p "$directory"
  (cd "$work/apt/archives" && quietly "$work/log" apt-get "${apt_options[@]}" -qq download "$@")
  for package in "$work"/apt/archives/*.deb; do
    dpkg-deb -x "$package" "$directory"
    rm "$package"
  done
}

# build_kernel SUITE ARCHITECTURE
build_kernel() {
  local image packages release file initramfs=$work/initramfs
  use_suite "$1" "$2"
  image=$(apt-cache "${apt_options[@]}" depends "linux-image-$2" | awk '/Depends: linux-image/ { print $2 }')
  # Since forky, that package is almost empty, and depends on others that have its version in their names.
  mapfile -t packages < <(apt-cache "${apt_options[@]}" depends "$image" |
    awk -v version="${image#linux-image-}" '/Depends: linux-/ && index($2, version) { print $2 }')
  unpack "$work/kernel" "$image" "${packages[@]}"
  unpack "$work/busybox" busybox-static
  [ -e "$work/kernel/lib" ] || ln -s usr/lib "$work/kernel/lib"
  release=$(ls "$work/kernel/lib/modules")
  # Apart from an e1000, the guests have none of this hardware, whose drivers are most of the package.
  find "$work/kernel/lib/modules/$release"/kernel/drivers/net/ethernet -type f ! -name 'e1000.ko*' -delete
  rm -rf "$work/kernel/lib/modules/$release"/kernel/{sound,drivers/{gpu,media,scsi,infiniband,net/wireless}}
  depmod -b "$work/kernel" "$release"

  mkdir -p "$root" "$initramfs"/{bin,modules,share}
  find "$work/busybox" -path '*/bin/busybox' -exec cp {} "$initramfs/bin" \;
  modprobe -d "$work/kernel" -S "$release" -aD virtio_pci 9pnet_virtio 9p overlay |
    awk '$1 == "insmod" && !seen[$2]++ { print ++count + 10, $2 }' |
    while read -r order file; do cp "$file" "$initramfs/modules/$order-${file##*/}"; done
  install /dev/stdin "$initramfs/init" <<'END'
#!/bin/busybox sh
/bin/busybox --install -s /bin
for module in /modules/*; do insmod $module; done
mount -t 9p -o trans=virtio,version=9p2000.L,msize=512000 share /share
. /share/init
END
  (cd "$initramfs" && find . | cpio --quiet -o -H newc) >"$root/initramfs"
  for file in vmlinuz config; do
    mv "$(find "$work/kernel" -type f \( -path "*/boot/$file-$release" -o -path "*/modules/$release/$file" \) -print -quit)" "$root/$file"
  done
  mv "$work/kernel/lib/modules" "$root/modules"
  rm -rf "$work"/{kernel,busybox,initramfs}
}

# build_program SUITE PROGRAM PACKAGE...: the script bin/PROGRAM runs that release's program with that release's C library.
build_program() {
  local program=$2 libraries
  use_suite "$1" "$(dpkg --print-architecture)"
  shift 2
  libraries=$(apt-get "${apt_options[@]}" -s install --no-install-recommends "$1" | awk '/^Inst (lib|zlib)/ { print $2 }')
  # shellcheck disable=SC2086  # word splitting is intended
  unpack "$root/root" "$@" $libraries
  install -D /dev/stdin "$root/bin/$program" <<'END'
#!/bin/sh
root=${0%/*}/../root libraries=
for directory in "$root"/usr/lib/*-linux-gnu "$root"/lib/*-linux-gnu; do
  libraries=$libraries$directory:
  for file in "$directory"/ld-linux*; do [ ! -e "$file" ] || loader=$file; done
done
program=$root/usr/sbin/${0##*/}
[ -e "$program" ] || program=$root/usr/bin/${0##*/}
exec "$loader" --library-path "${libraries%:}" "$program" "$@"
END
}

build_nft() { build_program "$1" nft nftables; }
build_pasta() { build_program "$1" pasta passt; }
build_nats() { build_program "$1" nats-server nats-server; }
# valkey-server is a link to a program in valkey-tools.
build_valkey() { build_program "$1" valkey-server valkey-tools valkey-server; }

# build_docker SUITE
build_docker() {
  use_suite "$1" "$(dpkg --print-architecture)"
  unpack "$work/docker" docker.io docker-cli containerd
  mkdir -p "$root/bin"
  find "$work/docker/usr" -type f -executable \( -path '*bin/*' -o -path '*/libexec/*' \) -exec mv -t "$root/bin" {} +
  "$root/bin/dockerd" --version >/dev/null
}

for part; do
  [[ $part =~ ^(kernel|nft|pasta|nats|valkey|docker)-([a-z]+)(-([a-z0-9]+))?$ ]] ||
    die 'usage: tools/vm.sh kernel-SUITE[-ARCHITECTURE]|nft-SUITE|pasta-SUITE|nats-SUITE|valkey-SUITE|docker-SUITE...'
  [ ! -e "$parts/$part" ] || continue
  say "unpacking Debian's $part into .venv/engines/vm"
  "build_${BASH_REMATCH[1]}" "${BASH_REMATCH[2]}" "${BASH_REMATCH[4]:-amd64}"
  mv -T "$root" "$parts/$part"
done
