#!/usr/bin/env bash
# Builds the files of a release from HEAD in dist/: tools/dist.sh STEP...
#   python      the sdist and the wheel
#   deb         a package for each of the ARCHITECTURES, by default for that of this host
#   kubernetes  the manifests and the Helm chart, which name IMAGE
#   sbom        the software bill of materials
#   image       the container image IMAGE for this host's architecture, which BUILDER builds
#   checksums   SHA256SUMS, of all files in dist/
#   lock        builds nothing, but updates deploy/locks from the work tree
# docs/internals/releasing.md describes the files.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"

steps='python|deb|kubernetes|sbom|image|checksums|lock'
for step in "${@:-}"; do
  [[ $step =~ ^($steps)$ ]] || die "usage: tools/dist.sh $steps..."
  [[ $step != image || -n ${BUILDER:-} ]] || die 'the image needs podman or docker: please install one of them'
done

# The glibc is that of Debian 12, the oldest supported system.
glibc=2.36
declare -A machines=([amd64]=x86_64 [arm64]=aarch64)

umask 022
export LC_ALL=C.UTF-8 TZ=UTC
unset PYTHONPATH
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
log=$work/log src=$work/src dist=$repo/dist

# Each version of the lock files gets its own environment, so concurrent builds of different commits do not collide.
tools=$(realpath -m .venv/dist)/$(cat deploy/locks/{interpreter,runtime,tools}.txt | sha256sum | cut -c 1-12)
python=$tools/bin/python uv=$tools/bin/uv
export ARCHIVES=${tools%/*}/archives

# require_interpreter_tools STRIP PACKAGE: installs the programs that tools/interpreter.sh lacks, or names their packages.
require_interpreter_tools() {
  local program missing=()
  for program in curl unzip zstd; do command -v "$program" >/dev/null || missing+=("$program"); done
  command -v "$1" >/dev/null || missing+=("$2")
  [ ${#missing[@]} != 0 ] || return 0
  if is_root && command -v apt-get >/dev/null; then apt_install ca-certificates "${missing[@]}" && return; fi
  die "the build needs more programs to unpack the interpreter: please install ${missing[*]}"
}

# The tools run on the locked interpreter, so the build host needs no Python.
install_tools() {
  mkdir -p "${tools%/*}"
  exec {lock}>"$tools.lock"
  flock "$lock"
  if [ ! -e "$tools/.complete" ]; then
    require_interpreter_tools strip binutils
    say 'installing the build tools into .venv/dist'
    rm -rf "$tools"
    tools/interpreter.sh "$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')" / "$tools"
    sed -n '/^uv==/,/# via/p' deploy/locks/tools.txt >"$work/uv.txt"
    quietly "$log" "$python" "$(echo "$tools"/lib/python3*/ensurepip/_bundled/pip-*.whl)/pip" \
      install --require-hashes -r "$work/uv.txt"
    # The man pages and the completions are generated from the commands, which import the dependencies.
    for name in tools runtime; do
      quietly "$log" "$uv" pip install --python "$python" --require-hashes --only-binary :all: -r "deploy/locks/$name.txt"
    done
    touch "$tools/.complete"
  fi
  exec {lock}>&-
}

export_commit() {
  git rev-parse -q --verify HEAD >/dev/null ||
    die 'a release is built from a commit, but git cannot read HEAD: run this in a git clone, as its owner or with sudo'
  [ -z "$(git status --porcelain --untracked-files=no)" ] ||
    die 'a release is built from HEAD, but the work tree has changes: commit or stash them'
  mkdir -p "$src" "$dist"
  git -c tar.umask=022 archive HEAD | tar -x -C "$src"
  version=$(sed -n 's/^__version__ = "\(.*\)"/\1/p' "$src/meshnet/version.py")
  # https://reproducible-builds.org/specs/source-date-epoch/
  SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
  export SOURCE_DATE_EPOCH
}

# pack DIRECTORY MEMBER: prints a gzipped archive that depends only on the names, modes and contents of the files.
pack() { tar -C "$1" -c --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner --format=gnu "$2" | gzip -9n; }

# Builds the sdist, and from it the wheel, in $work/python.
run_backend() {
  [ ! -e "$work/python" ] || return 0
  install_tools
  quietly "$log" "$uv" build --python "$python" --build-constraints "$src/deploy/locks/build.txt" --require-hashes \
    --out-dir "$work/python" "$src"
}

build_python() {
  local sdist
  run_backend
  cp "$work"/python/*.whl "$dist"
  # setuptools ignores SOURCE_DATE_EPOCH in an sdist.
  sdist=$(basename "$work"/python/*.tar.gz .tar.gz)
  tar -x -C "$work" -f "$work/python/$sdist.tar.gz"
  pack "$work" "$sdist" >"$dist/$sdist.tar.gz"
}

build_deb() {
  local architecture machine package
  command -v dpkg-deb >/dev/null || die 'the Debian package needs dpkg-deb: please install dpkg'
  for architecture in ${ARCHITECTURES:=$(dpkg --print-architecture)}; do
    [ -n "${machines[$architecture]:-}" ] ||
      die "there is no package for $architecture: set ARCHITECTURES to ${!machines[*]}, or use pipx"
    machine=${machines[$architecture]}
    require_interpreter_tools "$machine-linux-gnu-strip" "binutils-${machine/_/-}-linux-gnu"
  done
  run_backend
  quietly "$log" env -i SOURCE_DATE_EPOCH="$SOURCE_DATE_EPOCH" PATH="$PATH" PYTHONPATH="$src" \
    "$python" -B "$src/tools/command_docs.py" "$work/share"
  # The pattern that the docs pass to apt must match only this build.
  for package in "$dist"/meshnet_*.deb; do
    [ ! -e "$package" ] || { say "deleting ${package##*/}, of an earlier build" && rm "$package"; }
  done
  for architecture in $ARCHITECTURES; do build_one_deb "$architecture"; done
}

# install_libraries DIRECTORY ARCHITECTURE: installs meshnet and its dependencies.
install_libraries() {
  quietly "$log" "$uv" pip install --python "$python" --target "$1" --link-mode copy --require-hashes --only-binary :all: \
    --python-version "$python_version" --python-platform "${machines[$2]}-manylinux_${glibc/./_}" \
    -r "$src/deploy/locks/runtime.txt"
  "$python" -m zipfile -e "$work"/python/*.whl "$1"
  # The dependencies' scripts name the build's interpreter. dpkg, not pip, owns the files that RECORD lists.
  rm -rf "${1:?}"/{bin,.lock} "$1"/*.dist-info/RECORD "$1"/meshnet/node/install/*.sh
  find "$1" -type f -exec chmod 644 {} +
  sed -i -f "$src/deploy/debian/units.sed" "$1"/meshnet/node/install/*.service
}

# build_one_deb ARCHITECTURE: runs no program of the target, so any host can build any package.
build_one_deb() {
  local deb_version
  # Without the commit's time, apt would skip a later commit of the same version as already installed.
  deb_version=${version/-/\~}-1.$(date -d "@$SOURCE_DATE_EPOCH" +%Y%m%d%H%M%S)
  local root=$work/deb-$1 templates=$src/deploy/debian
  local program=$root/usr/lib/meshnet docs=$root/usr/share/doc/meshnet
  local library=$program/lib/python$python_version
  local packages=$library/site-packages

  "$src/tools/interpreter.sh" "$1" "$root" /usr/lib/meshnet
  # dpkg owns the directory, so pip has no use there.
  rm -r "$library/ensurepip"
  install_libraries "$packages" "$1"

  mkdir -p "$docs" "$root"/{DEBIAN,usr/bin,usr/lib/systemd/system}
  install "$templates/meshnet" "$program/bin"
  ln -s ../lib/meshnet/bin/meshnet "$root/usr/bin/meshnet"
  install "$src/meshnet/node/install/podman-restart.sh" "$program/podman-restart"
  install -m 644 "$packages/meshnet/features/docker/standby.py" "$program/docker-standby.py"
  cp "$packages/meshnet/node/install/meshnet.service" "$root/usr/lib/systemd/system"
  ln -s ../systemd/system/meshnet.service "$program/meshnet.service"

  cp -r "$work/share/." "$root/usr/share"
  gzip -9n "$root"/usr/share/man/man1/*
  cp -r "$src"/{README.md,CHANGELOG.md,docs} "$docs"
  sed -nE "s/^$1 (\S+) (\S+) \S+ \S+ (.*)/  \1 \2: \3/p" "$src/deploy/locks/interpreter.txt" |
    cat "$templates/copyright" - >"$docs/copyright"
  install -D -m 644 "$templates/lintian-overrides" "$root/usr/share/lintian/overrides/meshnet"
  local maintainer=${MAINTAINER:-$(git log -1 --format='%cn <%ce>')}
  printf 'meshnet (%s) stable; urgency=medium\n\n  * Build meshnet %s from commit %s.\n\n -- %s  %s\n' "$deb_version" \
    "$version" "$(git rev-parse HEAD | cut -c 1-12)" "$maintainer" "$(date -R -d "@$SOURCE_DATE_EPOCH")" |
    gzip -9n >"$docs/changelog.Debian.gz"

  install "$templates"/{preinst,postinst,prerm,postrm} "$root/DEBIAN"
  (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
  # The sum of the sizes in KiB, as in deb-substvars(5). That of du would depend on the file system.
  cat - "$templates/control" >"$root/DEBIAN/control" <<END
Package: meshnet
Version: $deb_version
Architecture: $1
Maintainer: $maintainer
Installed-Size: $(find "$root/usr" -printf '%y %s\n' | awk '{ n += $1 == "d" ? 1 : int(($2 + 1023) / 1024) } END { print n }')
Depends: libc6 (>= $glibc), libgcc-s1, iproute2, nftables
END
  # dpkg-deb lowers only the times that are later than SOURCE_DATE_EPOCH.
  find "$root" -exec touch -h -d "@$SOURCE_DATE_EPOCH" {} +
  quietly "$log" dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$dist"
}

build_kubernetes() {
  local image=${IMAGE:-localhost/meshnet:$version}
  [[ $image =~ ^([[:alnum:]._:/-]+):([[:alnum:]._-]+)$ ]] || die "invalid IMAGE $image: expected REPOSITORY:TAG"
  local repository=${BASH_REMATCH[1]} tag=${BASH_REMATCH[2]}
  sed -i "s,localhost/meshnet:$version,$image," "$src"/deploy/kubernetes/*.yaml
  sed -i "s,localhost/meshnet,$repository," "$src/deploy/helm/meshnet/values.yaml"
  sed -i "s,^appVersion: .*,appVersion: \"$tag\"," "$src/deploy/helm/meshnet/Chart.yaml"
  cp "$src/deploy/kubernetes/meshnet.yaml" "$dist/meshnet-$version.yaml"
  for name in admission-policy cleanup; do cp "$src/deploy/kubernetes/$name.yaml" "$dist/meshnet-$name-$version.yaml"; done
  pack "$src/deploy/helm" meshnet >"$dist/meshnet-$version.tgz"
}

build_sbom() {
  install_tools
  # cyclonedx-py reads no dynamic version.
  sed "s/^dynamic = .*/version = \"$version\"/" "$src/pyproject.toml" >"$src/static.toml"
  quietly "$log" env -C "$src" "$tools/bin/cyclonedx-py" requirements --output-reproducible --pyproject static.toml \
    --output-file "$work/sbom.json" deploy/locks/runtime.txt
  "$python" "$src/tools/extend_sbom.py" "$work/sbom.json" "$src/deploy/locks/interpreter.txt"
  mv "$work/sbom.json" "$dist/meshnet-$version.cdx.json"
}

build_image() {
  local architecture
  make -C "$src" image
  architecture=$($BUILDER image inspect --format '{{.Architecture}}' "$IMAGE")
  $BUILDER save "$IMAGE" | gzip -n >"$work/image.tar.gz"
  mv "$work/image.tar.gz" "$dist/meshnet-image-$version-$architecture.tar.gz"
}

build_checksums() {
  rm -f "$dist/SHA256SUMS"
  (cd "$dist" && sha256sum -- *) >"$work/SHA256SUMS"
  mv "$work/SHA256SUMS" "$dist"
}

update_locks() {
  local compile=("$uv" pip compile --quiet --universal --generate-hashes --python-version "$python_version" --only-binary :all:
    --custom-compile-command 'make lock' ${UPGRADE:+--upgrade})
  install_tools
  "${compile[@]}" --extra kubernetes pyproject.toml -o deploy/locks/runtime.txt
  "${compile[@]}" --group build -o deploy/locks/build.txt
  # The tools share an environment with the dependencies.
  "${compile[@]}" --group dist --constraints deploy/locks/runtime.txt -o deploy/locks/tools.txt
  if [ -n "${UPGRADE:-}" ] || ! grep -qsF " python $python_version." deploy/locks/interpreter.txt; then
    command -v micromamba >/dev/null || die 'the lock file of the interpreter needs micromamba: please install it'
    "$python" tools/lock_interpreter.py "$python_version" >"$work/interpreter.txt"
    cp "$work/interpreter.txt" deploy/locks
  fi
}

if [[ " $* " == *' lock '* ]]; then
  [ $# = 1 ] || die 'the step lock must run alone: commit its result before you build'
  update_locks
  exit 0
fi
export_commit
for step; do
  say "building $step"
  "build_$step"
done
say "the files are in $dist"
