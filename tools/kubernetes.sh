#!/usr/bin/env bash
# Prepares one part of the test cluster in .venv/engines/kubernetes: tools/kubernetes.sh PART
#   programs    Kubernetes and CoreDNS, from the PATH or else from conda-forge through micromamba
#   helm        Helm, from the same sources
#   host-root   the root file system of the cluster's hosts, which has no Python
#   image-base  the root file system that replaces debian:trixie-slim as the base of deploy/Containerfile
#   kubeadm     kubeadm, from the same sources as Kubernetes
#   proxy-base  the root file system of kube-proxy's image in the cluster that kubeadm creates
#   actionlint  the linter of the workflows, and ShellCheck, from the same sources as Helm
# tools/engines.sh calls it. A part appears only when it is complete, and a part that exists is kept.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=tools/lend.sh
. "$repo/tools/lend.sh"

parts='programs|helm|host-root|image-base|kubeadm|proxy-base|actionlint'
[[ ${1:-} =~ ^($parts)$ ]] || die "usage: tools/kubernetes.sh $parts"
part=$repo/.venv/engines/kubernetes/$1
[ ! -e "$part" ] || exit 0

# Kubelets reject cgroup v1 by default from 1.35 on.
version=1.34
helm_version=4
kubernetes_programs=(kube-apiserver kube-controller-manager kube-scheduler kube-proxy kubelet kubectl coredns)

umask 022
mkdir -p "${part%/*}"
work=$(mktemp -d "$part.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT
root=$work/root

are_programs_on_path() {
  local program
  for program; do command -v "$program" >/dev/null || return; done
}

# fetch_programs 'PACKAGE...' PROGRAM...: copies the programs from the PATH if it has them all, or else from the packages.
fetch_programs() {
  local packages program
  read -r -a packages <<<"$1"
  shift
  if ! are_programs_on_path "$@"; then
    command -v micromamba >/dev/null || die "needs micromamba, or all of these on the PATH: $*"
    say "fetching ${packages[*]} from conda-forge into .venv/engines"
    quietly "$work/log" env MAMBA_REGISTER_ENVS=false micromamba create -y -r "$work/mamba" -p "$work/conda" \
      --override-channels -c conda-forge "${packages[@]}"
    PATH=$work/conda/bin:$PATH
  fi
  for program; do install -Dt "$root/usr/bin" "$(command -v "$program")"; done
}

# bootstrap SUITE OPTION...: runs mmdebstrap with this host's mirror and proxy settings. The namespaces keep its mounts
# and processes from outliving this script.
bootstrap() {
  local suite=$1 mirror
  shift
  command -v mmdebstrap >/dev/null || die 'needs mmdebstrap: please install it'
  mirror=$(apt_mirror "$suite")
  [ -n "$mirror" ] || die "this host has no apt sources of a distribution to take $suite from"
  say "building ${part##*/} from Debian $suite in .venv/engines"
  apt_acquire_settings >"$work/apt.conf"
  quietly "$work/log" unshare --mount --pid --fork --kill-child --mount-proc \
    mmdebstrap --mode=root --aptopt="$work/apt.conf" --aptopt='APT::Sandbox::User "root"' "$@" \
    "$suite" "$root" "deb $mirror $suite main"
  rm -rf "$root"/usr/share/{doc,info,locale,man}/*
}

# The variant `extract` only unpacks packages, so the installation script that creates these links does not run.
link_iptables() {
  local program
  for program in ip{,6}tables{,-save,-restore}; do ln -s xtables-nft-multi "$root/usr/sbin/$program"; done
}

# Debian 13 has containerd 1.7, which never calls CNI STATUS. The hosts' nft is also newer than the image's, as it may be
# in a real cluster.
build_host_root() {
  bootstrap forky --variant=extract --include=base-files,busybox-static,dash,mount,etcd-server \
    --include=containerd,runc,containernetworking-plugins,conntrack,iproute2,iptables,nftables \
    --include=systemd-standalone-sysusers,systemd-standalone-tmpfiles
  link_iptables
  chroot "$root" /usr/bin/busybox --install -s /usr/bin
  echo 'root:x:0:0::/root:/bin/sh' >"$root/etc/passwd"
  echo '127.0.0.1 localhost' >"$root/etc/hosts"
  mkdir -p "$root"/{mnt,opt/cni/bin,etc/cni/net.d,usr/lib/modules}
  cp "$root"/usr/lib/cni/{loopback,portmap} "$root/opt/cni/bin"
}

# The base has ca-certificates, whose later installation would replace the lent certificates.
build_image_base() {
  local name
  bootstrap trixie --variant=apt --include=ca-certificates \
    --dpkgopt='path-exclude=/usr/share/'{doc,locale}'/*' --dpkgopt=force-unsafe-io
  lend_network "$root"
  mkdir "$root/lent"
  { lend_apt "$root" trixie; lend_pip "$root"; } | sort -u >"$root/lent/directories"
  # podman passes the proxy variables itself, without storing them in the image.
  for name in $lent_variables; do
    if [[ -n ${!name:-} && $name =~ ^(PIP|SSL)_|_CA_ ]]; then echo "$name=${!name}"; fi
  done >"$root/lent/environment"
}

# Upstream's image of kube-proxy has Debian 12's nft 1.0.6, which is older than the add-on's, and its iptables 1.8.9.
build_proxy_base() {
  bootstrap bookworm --variant=extract --include=conntrack,iptables,nftables
  link_iptables
}

case $1 in
  programs) fetch_programs "kubernetes-server=$version kubernetes-client=$version coredns" "${kubernetes_programs[@]}" ;;
  helm) fetch_programs "kubernetes-helm=$helm_version" helm ;;
  host-root) build_host_root ;;
  image-base) build_image_base ;;
  kubeadm) fetch_programs "kubernetes-node=$version" kubeadm ;;
  proxy-base) build_proxy_base ;;
  actionlint) fetch_programs 'actionlint shellcheck' actionlint shellcheck ;;
esac
mv -T "$root" "$part"
