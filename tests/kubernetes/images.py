"""Builds container images, and imports them into a host's containerd without a registry."""

import compileall
import contextlib
import copy
import fcntl
import hashlib
import io
import json
import os
import platform
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from kubernetes.hosts import Host, run
from meshnet.version import __version__
from netns.fixtures.docker import UPDATE_LINKER_CACHE
from support.former_release import unpack_project
from support.tree import ROOT

ENGINES = Path(sys.prefix, "engines", "kubernetes").resolve()
"""The directory that tools/kubernetes.sh fills."""
MESHNET_IMAGE = f"localhost/meshnet:{__version__}"
BUSYBOX_IMAGE = "localhost/busybox:1"
COREDNS_IMAGE = "localhost/coredns:1"
KUBEADM = ENGINES / "kubeadm/usr/bin/kubeadm"

_BASE = ENGINES / "image-base"
_BUILDS = ENGINES / "builds"
_FORMER_BUILDS = ENGINES / "former-builds"
_MAX_BUILDS = 3
_OCI = "application/vnd.oci.image"
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
# kubeadm passes the flags of etcd 3.6, and Debian's etcd may be 3.5, which rejects these two.
_START_ETCD = """#!/bin/sh
for flag; do
  shift
  case $flag in --feature-gates=* | --watch-progress-*) ;; *) set -- "$@" "$flag" ;; esac
done
exec /usr/bin/etcd --unsafe-no-fsync "$@"
"""
# podman's configuration and storage are private to one build. With chroot isolation, it needs
# neither cgroups nor a network of its own.
_PREPARE_PODMAN = """
mount -t tmpfs tmpfs /run
mkdir etc etc-work cache
mount -t overlay -o "lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/etc-work" overlay /etc
mount --bind cache /var/lib
mount --bind cache /var/cache
eval "$4"
mkdir -p /etc/containers
echo '{"default": [{"type": "insecureAcceptAnything"}]}' >/etc/containers/policy.json
printf '[storage]\\ndriver="overlay"\\ngraphroot="%s"\\nrunroot="/run/storage"\\n' "$PWD/storage" \\
  >/etc/containers/storage.conf
cat >/etc/containers/containers.conf <<END
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
lock_type = "file"
runtime = "$(command -v runc)"
conmon_path = ["$(command -v conmon)"]
helper_binaries_dir = ["$(dirname "$(command -v podman)")/../lib/podman"]
END
export TMPDIR=$PWD BUILDAH_ISOLATION=chroot BUILDAH_LAYERS=false
unset CONTAINER_HOST IMAGE MAKEFLAGS
base=$1 repository=$2 image=$3 options=--network=host
set -- --change=ENV=PATH=/usr/local/bin:/usr/sbin:/usr/bin
while read -r variable; do set -- "$@" "--change=ENV=$variable"; done <"$base/lent/environment"
while read -r path; do options="$options -v $path:$path:ro"; done <"$base/lent/directories"
tar -C "$base" -cf base.tar .
podman import --quiet "$@" base.tar localhost/base
set -- BUILDER=podman BASE=localhost/base BUILD_OPTIONS="$options"
"""
_BUILD = """
make -C "$repository" image IMAGE="$image" "$@"
podman save --quiet --format docker-dir --output image "$image"
"""


class Image(NamedTuple):
    """An image's configuration, and its uncompressed layers in files named by their SHA-256."""

    config: dict[str, Any]
    layers: tuple[Path, ...]

    def add_layer(self, files: Mapping[str, Path], scratch: Path) -> Image:
        """Return this image with more files or directories, which are keyed by their path in it."""
        with tempfile.NamedTemporaryFile(dir=scratch, delete=False) as file:
            with tarfile.open(fileobj=file, mode="w", format=tarfile.GNU_FORMAT) as layer:
                for path, source in files.items():
                    layer.add(source, path.lstrip("/"))
            file.seek(0)
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        config = copy.deepcopy(self.config)
        config["rootfs"]["diff_ids"].append(f"sha256:{digest}")
        config.pop("history", None)
        return Image(config, (*self.layers, Path(file.name).replace(scratch / digest)))

    def import_into(self, host: Host, name: str) -> None:
        """Send containerd an OCI archive, without the layers that it already has."""
        files: dict[str, bytes] = {"oci-layout": b'{"imageLayoutVersion": "1.0.0"}'}

        def add_blob(kind: str, content: object) -> dict[str, Any]:
            blob = json.dumps(content).encode()
            digest = hashlib.sha256(blob).hexdigest()
            files[f"blobs/sha256/{digest}"] = blob
            return _describe(f"{kind}.v1+json", digest, len(blob))

        layers = [_describe("layer.v1.tar", path.name, path.stat().st_size) for path in self.layers]
        content = {"schemaVersion": 2, "config": add_blob("config", self.config), "layers": layers}
        manifest = add_blob("manifest", content | {"mediaType": f"{_OCI}.manifest.v1+json"})
        manifest["annotations"] = {"io.containerd.image.name": name}
        files["index.json"] = json.dumps({"schemaVersion": 2, "manifests": [manifest]}).encode()
        present = host.run("ctr", "-n", "k8s.io", "content", "list", "--quiet")
        command = host.wrap("ctr", "-n", "k8s.io", "images", "import", "--local", "-")
        with (
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as ctr,
            tarfile.open(fileobj=ctr.stdin, mode="w|", bufsize=1 << 16) as archive,
        ):
            for path, blob in files.items():
                member = tarfile.TarInfo(path)
                member.size = len(blob)
                archive.addfile(member, io.BytesIO(blob))
            for layer in self.layers:
                if layer.name not in present:
                    archive.add(layer, f"blobs/sha256/{layer.name}")
        assert ctr.returncode == 0, f"{host} did not import {name}"


def create_busybox_image(scratch: Path) -> Image:
    """Return the image of the test pods, which is also the sandbox image."""
    with tempfile.TemporaryDirectory(dir=scratch) as directory:
        root = Path(directory)
        (root / "bin").mkdir()
        (root / "tmp").mkdir()
        busybox = shutil.copy(ENGINES / "host-root/usr/bin/busybox", root / "bin")
        for applet in set(run(busybox, "--list").split()) - {"busybox"}:
            (root / "bin" / applet).symlink_to("busybox")
        files = {"bin": root / "bin", "tmp": root / "tmp"}
        return _create_empty_image("sleep", "inf").add_layer(files, scratch)


def create_coredns_image(scratch: Path) -> Image:
    files = {"coredns": ENGINES / "programs/usr/bin/coredns"}
    return _create_empty_image("/coredns").add_layer(files, scratch)


def list_kubeadm_images() -> dict[str, str]:
    """Return the names of the images that kubeadm runs, by component, such as `etcd`."""
    # Without a version, kubeadm would look up the latest release on the internet.
    version = run(KUBEADM, "version", "--output=short").strip()
    names = run(KUBEADM, "config", "images", "list", f"--kubernetes-version={version}").split()
    return {name.rpartition("/")[2].partition(":")[0]: name for name in names}


def create_kubeadm_images(scratch: Path) -> dict[str, Image]:
    """Return a substitute for each image of `list_kubeadm_images`, by component."""

    def add_program(base: Image, name: str) -> Image:
        files = {f"usr/local/bin/{name}": ENGINES / "programs/usr/bin" / name}
        return base.add_layer(files, scratch)

    busybox, hosts, proxy = (
        create_busybox_image(scratch),
        ENGINES / "host-root",
        ENGINES / "proxy-base",
    )
    # etcd needs the C library, and Kubernetes' position-independent programs need its loader.
    libraries = [*hosts.glob("lib/*-linux-gnu/libc.so.6"), *hosts.glob("lib*/ld-linux*")]
    libc = {str(path.relative_to(hosts)): path.resolve() for path in libraries}
    base = busybox.add_layer(libc, scratch)
    directories = {path.name: path for path in (proxy / "etc", proxy / "usr", *proxy.glob("lib*"))}
    proxy_base = _create_empty_image().add_layer(directories, scratch)
    (scratch / "etcd").write_text(_START_ETCD)
    (scratch / "etcd").chmod(0o755)
    etcd = {"usr/local/bin/etcd": scratch / "etcd", "usr/bin/etcd": hosts / "usr/bin/etcd"}
    coredns = create_coredns_image(scratch)
    # kubeadm's Deployment has arguments, but no command.
    coredns.config["config"] |= {"Entrypoint": ["/coredns"], "Cmd": []}
    control_plane = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
    return {name: add_program(base, name) for name in control_plane} | {
        "kube-proxy": add_program(proxy_base, "kube-proxy"),
        "etcd": base.add_layer(etcd, scratch),
        "coredns": coredns,
        "pause": busybox,
    }


def build_meshnet_image(scratch: Path, *, quick: bool = False) -> Image:
    """Build deploy/Containerfile with `make image` and podman, unless its inputs are unchanged.

    With ``quick``, reuse any build that has the same Containerfile and dependencies, and add the
    work tree's package as a layer. Files that were deleted since that build remain in the image.
    The variable CLUSTER_IMAGE names an archive of `make dist` to use instead.
    """
    if archive := os.environ.get("CLUSTER_IMAGE"):
        return read_archive(Path(archive), scratch)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    project["optional-dependencies"].pop("dev")
    locks = (f"deploy/locks/{name}.txt" for name in ("build", "interpreter", "runtime"))
    inputs = ("deploy/Containerfile", "tools/image_bytecode.py", "tools/interpreter.sh", *locks)
    recipe = _hash([(ROOT / name).read_text() for name in inputs], project)
    paths = sorted(path for path in ROOT.glob("meshnet/**/*") if "__pycache__" not in path.parts)
    source = _hash(
        [(path.relative_to(ROOT), path.read_bytes()) for path in paths if path.is_file()]
    )
    build = _BUILDS / f"{recipe}-{source}"
    _BUILDS.mkdir(exist_ok=True)
    pattern = f"{recipe}-*" if quick else build.name
    if not _list_builds(pattern):
        with _lock_builds():
            if not _list_builds(pattern):  # Another process may have built it meanwhile.
                _run_builder(ROOT, build, scratch)
                for old in _list_builds("*")[:-_MAX_BUILDS]:
                    shutil.rmtree(old)
    image = _read_build(_list_builds(pattern)[-1])
    return _add_package(image, ROOT / "meshnet", scratch) if quick else image


def build_former_image(commit: str, scratch: Path) -> Image:
    """Build a former release with its own `make image`, because its libraries differ."""
    build = _FORMER_BUILDS / commit
    _FORMER_BUILDS.mkdir(exist_ok=True)
    with _lock_builds(), tempfile.TemporaryDirectory(dir=scratch) as directory:
        if not build.exists():
            unpack_project(commit, Path(directory), "Makefile", "deploy")
            _run_builder(Path(directory), build, scratch)
    return _read_build(build)


def read_archive(archive: Path, scratch: Path) -> Image:
    """Read the image in an archive of `podman save` or `docker save`."""
    with tempfile.TemporaryDirectory(dir=scratch) as directory:
        run("tar", "-C", directory, "-xf", archive)
        [manifest] = json.loads(Path(directory, "manifest.json").read_text())
        assert MESHNET_IMAGE in manifest["RepoTags"], f"{archive} has another version"
        config = json.loads(Path(directory, manifest["Config"]).read_text())
        layers = [scratch / each.removeprefix("sha256:") for each in config["rootfs"]["diff_ids"]]
        for name, layer in zip(manifest["Layers"], layers, strict=True):
            shutil.copy(Path(directory, name), layer)
    return Image(config, tuple(layers))


def run_with_podman(script: str, repository: Path, directory: Path | str) -> None:
    """Run a shell script in ``directory``, with a private podman that has the image's base.

    The script gets $repository, $image, and the variables for make in "$@".
    """
    arguments = (_BASE, repository, MESHNET_IMAGE, UPDATE_LINKER_CACHE)
    _run_confined("env", "-C", directory, "sh", "-ec", _PREPARE_PODMAN + script, "sh", *arguments)


@contextlib.contextmanager
def _lock_builds() -> Iterator[None]:
    with (ENGINES / "builds.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _run_builder(repository: Path, build: Path, scratch: Path) -> None:
    partial = build.with_name("partial")
    with tempfile.TemporaryDirectory(dir=scratch) as directory:
        run_with_podman(_BUILD, repository, directory)
        # The scratch directory may be on another file system, where a move is not atomic.
        shutil.rmtree(partial, ignore_errors=True)
        shutil.move(Path(directory, "image"), partial)
    partial.rename(build)


def _add_package(image: Image, package: Path, scratch: Path) -> Image:
    """Add the package as a layer, with bytecode. The tests and the image have the same Python."""
    assert compileall.compile_dir(package, quiet=1)
    python = f"python{sysconfig.get_python_version()}"
    files = {f"opt/meshnet/lib/{python}/site-packages/meshnet": package}
    return image.add_layer(files, scratch)


def _run_confined(*command: object) -> None:
    """Run a command whose mounts and processes cannot outlive this process."""
    unshare = ("unshare", "--mount", "--pid", "--kill-child", "--mount-proc")
    run("setpriv", "--pdeathsig", "KILL", *unshare, *command)


def _list_builds(pattern: str) -> list[Path]:
    """Return the matching builds, oldest first."""
    return sorted(_BUILDS.glob(pattern), key=lambda path: path.stat().st_mtime)


def _read_build(build: Path) -> Image:
    """Read an image that podman has saved as a directory."""
    manifest = json.loads((build / "manifest.json").read_text())
    config = json.loads((build / manifest["config"]["digest"].removeprefix("sha256:")).read_text())
    digests = config["rootfs"]["diff_ids"]
    return Image(config, tuple(build / digest.removeprefix("sha256:") for digest in digests))


def _create_empty_image(*command: str) -> Image:
    config = {
        "os": "linux",
        "architecture": _ARCHITECTURES[platform.machine()],
        "config": {"Cmd": command, "Env": ["PATH=/usr/local/bin:/usr/sbin:/bin"]},
        "rootfs": {"type": "layers", "diff_ids": []},
    }
    return Image(config, ())


def _describe(kind: str, digest: str, size: int) -> dict[str, Any]:
    return {"mediaType": f"{_OCI}.{kind}", "digest": f"sha256:{digest}", "size": size}


def _hash(*values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:12]
