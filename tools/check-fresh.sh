#!/usr/bin/env bash
# Runs the README's commands on a bare machine: tools/check-fresh.sh [hosts | STEP[:SITUATION]]...
# It builds a Debian root file system with only git, make and conda-forge's Python, and clones HEAD into it. `hosts` joins
# two hosts there. A STEP is one of the make targets demo, test and test-system, or pytest, which runs without make.
# A SITUATION is:
#   root       the default, with CI=true
#   user       a user without sudo
#   rootless   such a user on a system with ip and ping, as Debian's installer provides them
#   container  root with Docker's default capabilities, but without user namespaces and /dev/net/tun
#   archive    root, with the files of HEAD but no git history
# Each situation has its own file system. The script leaves only the cached base image, in the user's cache directory.
# SUITE=trixie selects Debian 13 instead of 12. The mirror is taken from the host's apt sources. TMPDIR must not be
# mounted noexec or nodev.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=tools/lend.sh
. "$repo/tools/lend.sh"

suite=${SUITE:-bookworm}
targets=("$@")
[ $# != 0 ] || targets=(hosts demo:{user,rootless,container,archive} demo test test-system)
for target in "${targets[@]}"; do
  [[ $target =~ ^(hosts|(demo|test|test-system|pytest)(:(root|user|rootless|container|archive))?)$ ]] ||
    die "unknown step $target: expected hosts, or demo|test|test-system|pytest[:root|user|rootless|container|archive]"
done

is_root || die 'make check-fresh needs root (it builds a root file system); run: sudo make check-fresh'
command -v apt-get >/dev/null || die 'make check-fresh needs a Debian or Ubuntu host (it reads the mirror off apt)'
command -v micromamba >/dev/null || die "make check-fresh needs micromamba, for Python $python_version: please install it"
command -v debootstrap >/dev/null || apt_install debootstrap
commit=$(git rev-parse -q --verify HEAD) || die 'make check-fresh checks the committed tree, but there is no commit'
[ -z "$(git status --porcelain)" ] || say 'warning: the work tree is dirty; only what is committed is checked'

umask 022
work=$(mktemp -d)

child=
# inside COMMAND...: runs it in mount and PID namespaces, so its mounts and processes never outlive this script. It runs
# in the background, because a shell handles traps only while it waits for a background process.
inside() {
  local status=0
  setpriv --pdeathsig KILL unshare --mount --pid --fork --kill-child --mount-proc "$@" </dev/null &
  child=$!
  wait "$child" || status=$?
  child=
  return "$status"
}

clean_up() {
  if [ -n "$child" ]; then
    # PID 1 of a namespace exits only after all other processes in it.
    pkill -KILL -P "$child" || kill -KILL "$child" || true
    wait "$child" || true
  fi
  rm -rf --one-file-system "$work"
}
trap clean_up EXIT
trap 'exit 130' INT TERM HUP

# The base image is rebuilt monthly, so that it stays close to the mirror.
cache=${XDG_CACHE_HOME:-$HOME/.cache}/meshnet
base=$cache/base-$suite-python$python_version-$(dpkg --print-architecture)-$(date +%Y%m).tar.gz

make_base() {
  local mirror
  mirror=$(apt_mirror "$suite")
  [ -n "$mirror" ] || die "this host has no apt sources of a distribution to take $suite from"
  say "building a bare $suite root by debootstrap, a minute or two (kept in $cache)"
  quietly "$work/debootstrap.log" inside debootstrap --variant=minbase \
    --include=git,make,ca-certificates "$suite" "$root" "$mirror"
  # Debian has no such Python, so this one stands for the one that a user gets from uv.
  quietly "$work/python.log" env MAMBA_REGISTER_ENVS=false micromamba create -y -r "$work/mamba" -p "$root/opt/python" \
    --relocate-prefix /opt/python --always-copy --override-channels -c conda-forge "python=$python_version"
  ln -s "/opt/python/bin/python$python_version" "$root/usr/local/bin"
  # Keep the mirror and the resolver out of the cached image.
  rm -f "$root"/etc/apt/sources.list "$root"/etc/resolv.conf "$root"/etc/hostname "$root"/var/log/bootstrap.log
  mkdir -p "$cache"
  rm -f "$cache/base-$suite"-*
  tar -C "$root" -c --exclude='./dev/*' --exclude='./var/cache/apt/archives/*.deb' --exclude='./var/lib/apt/lists/*' . |
    gzip -1 >"$work/base.tar.gz"
  mv "$work/base.tar.gz" "$base"
  find "$root" -xdev -mindepth 1 -delete
}

# The sources' origin is known only once apt has fetched their release files.
[ -n "$(apt_suites "$suite")" ] || apt-get -qq update || true

is_user() { [[ $situation =~ ^(user|rootless)$ ]]; }

# prepare_root: creates $root for $situation, with the project in $project.
prepare_root() {
  SECONDS=0
  mkdir "$root"
  [ -f "$base" ] || make_base
  tar -C "$root" -xzf "$base"
  lend_network "$root"
  { lend_apt "$root" "$suite"; lend_pip "$root"; } | sort -u >"$work/folders"
  chmod o+x "$root/root" # Some tests run as an unprivileged user.
  # The skeleton gives the user root's pip configuration.
  ! is_user || chroot "$root" useradd --create-home --skel /root user
  if [ "$situation" = archive ]; then
    git archive --prefix="${project#/}/" "$commit" | tar -C "$root" -x
  else
    git clone -q --no-local "$repo" "$root$project"
    git -C "$root$project" reset -q --hard "$commit"
  fi
  ! is_user || chroot "$root" chown -R user: "$project"
  if [ "$situation" = rootless ]; then
    quietly "$work/apt.log" inside tools/in-root.sh "$root" "$work/folders" \
      sh -c 'apt-get update && apt-get install -y --no-install-recommends iproute2 iputils-ping'
  fi
  say "bare $suite with ${commit:0:8} ready for the situation $situation in $SECONDS s"
}

plain_pytest="python$python_version -m venv --clear .venv && . .venv/bin/activate && pip install -q -e '.[dev]' && pytest"
# The demo must also choose the best mode that the situation permits.
declare -A demo_modes=([root]=root [archive]=root [rootless]=rootless [user]=loopback [container]=loopback)

failed=()
for target in "${targets[@]}"; do
  IFS=: read -r step situation <<<"$target"
  situation=${situation:-root}
  root=$work/$situation project=/root/meshnet
  ! is_user || project=/home/user/meshnet
  [ -d "$root" ] || prepare_root
  what="$step as $situation"
  command=(env "SITUATION=$situation" tools/in-root.sh "$root" "$work/folders" env -C "$project")
  [ "$situation" != root ] || command+=(CI=true)
  case $step in
    hosts)
      what="README's commands on two bare hosts"
      command=(tools/readme-hosts.sh "$root" "$work/folders")
      ;;
    demo) command+=(bash -o pipefail -c "make demo | tee /tmp/demo && grep -q 'mode: ${demo_modes[$situation]}\\b' /tmp/demo") ;;
    pytest) command+=(bash -c "$plain_pytest") ;;
    *) command+=(make "$step") ;;
  esac
  say "$what"
  SECONDS=0
  if inside "${command[@]}"; then
    say "$what: ok, $SECONDS s"
  else
    say "$what: FAILED, $SECONDS s"
    failed+=("$what")
  fi
  rm -rf --one-file-system "$root.hosts"
done
[ ${#failed[@]} = 0 ] || die "failed: $(printf '%s; ' "${failed[@]}")"
say "${targets[*]}: all of it works on a bare $suite"
