"""The files that `make deb` and `make dist` build."""

import gzip
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys

import pytest

from kubernetes import images
from meshnet.version import __version__
from support.checkout import Checkout
from support.interpreter import PYTHON_VERSION, read_archives
from support.matrix import deep_only
from support.tree import ROOT

pytestmark = [
    pytest.mark.skipif(not shutil.which("dpkg-deb"), reason="not on this machine: no dpkg-deb"),
    pytest.mark.timeout(1500),
]

PYTHON = f"python{PYTHON_VERSION}"
LOCK = (ROOT / "deploy/locks/runtime.txt").read_text()
PINS = set(re.findall(r"^([\w.-]+)==(\S+)", LOCK, re.M))
# The libraries of libc6 and libgcc-s1, on which the package depends.
SYSTEM_LIBRARY = re.compile(r"ld-linux.*|lib(c|dl|gcc_s|m|pthread|rt|util)\.so\.\d")


def read_output(*command, **options):
    return subprocess.check_output(command, text=True, **options)


def hash_files(directory):
    return {each.name: hashlib.sha256(each.read_bytes()).digest() for each in directory.iterdir()}


def check_manual(directory):
    for page in directory.iterdir():
        text, name = gzip.decompress(page.read_bytes()).decode(), page.name.removesuffix(".1.gz")
        assert text.startswith(f'.TH "{name.upper()}" ')
        assert not text.splitlines()[2].endswith("..."), f"the NAME of {name} is truncated"
        assert (".SH FILES" if name == "meshnet" else ".SH SEE ALSO\n.BR meshnet (1)") in text


def check_binaries(program):
    """Check that the binaries are for arm64, relocated, and have all of their libraries."""
    files = [each for each in program.rglob("*") if each.is_file() and not each.is_symlink()]
    assert [each for each in files if b"_placehold_" in each.read_bytes()] == []
    binaries = [each for each in files if each.read_bytes().startswith(b"\x7fELF")]
    # ELF has the machine at offset 18, and 183 is EM_AARCH64.
    assert {each.read_bytes()[18] for each in binaries} == {183}
    dynamic = read_output("readelf", "--dynamic", *binaries)
    needed = set(re.findall(r"\(NEEDED\).*\[(.*)\]", dynamic))
    shipped = {each.name for each in program.glob("lib/*.so.*")}
    assert {each for each in needed if not SYSTEM_LIBRARY.fullmatch(each)} == shipped


@deep_only
def test_package_for_another_platform_has_the_expected_layout(tmp_path):
    checkout, root = Checkout(tmp_path / "checkout"), tmp_path / "root"
    dist = checkout.build(tmp_path / "dist", "deb", ARCHITECTURES="arm64")
    # The commit's time makes the package of a later commit an upgrade.
    log = ["git", "log", "-1", "--format=%cd", "--date=format-local:%Y%m%d%H%M%S"]
    committed = read_output(*log, cwd=checkout.directory, env=os.environ | {"TZ": "UTC"}).strip()
    package = dist / f"meshnet_{__version__}-1.{committed}_arm64.deb"
    subprocess.run(["dpkg-deb", "--raw-extract", package, root], check=True)
    assert sorted(each.name for each in root.iterdir()) == ["DEBIAN", "usr"]
    for name in (
        "bin/meshnet",
        "lib/meshnet/docker-standby.py",
        f"lib/meshnet/lib/{PYTHON}/site-packages/meshnet/features/view/page",
        "share/man/man1/meshnet.1.gz",
        "share/man/man1/meshnet-policy-apply.1.gz",
        "share/bash-completion/completions/meshnet",
        "share/zsh/vendor-completions/_meshnet",
        "share/fish/vendor_completions.d/meshnet.fish",
    ):
        assert (root / "usr" / name).exists(), name
    check_manual(root / "usr/share/man/man1")

    check_binaries(root / "usr/lib/meshnet")
    copyright_text = (root / "usr/share/doc/meshnet/copyright").read_text()
    for archive in read_archives():
        if archive.architecture == "arm64":
            assert f"{archive.name} {archive.version}: {archive.licence}" in copyright_text
            assert (root / "usr/lib/meshnet/licenses" / archive.name).read_text()
    bundled = {tuple(each.stem.lower().split("-")) for each in root.rglob("*.dist-info")}
    pins = {(name.replace("-", "_"), version) for name, version in PINS}
    assert {name for name, _ in pins - bundled} == {"python_pytun"}  # It is only for amd64.
    assert bundled - pins == {("meshnet_ethernet", __version__)}
    # The package has the wheel's files, and the wheel is built from the sdist.
    packages = root / "usr/lib/meshnet/lib" / PYTHON / "site-packages"
    sources = read_output("git", "ls-files", "meshnet", ":!*.sh", cwd=checkout.directory).split()
    assert [name for name in sources if not (packages / name).exists()] == []
    for unit in root.rglob("*.service"):
        assert "/opt" not in unit.read_text()
        for path in re.findall(r"/(usr/lib/meshnet/[\w./-]+)", unit.read_text()):
            assert os.path.lexists(root / path), path

    (checkout.directory / "README.md").write_text("an uncommitted change")
    with pytest.raises(subprocess.CalledProcessError):
        checkout.build(tmp_path / "refused", "deb")


def test_released_manifests_and_chart_name_the_released_image(tmp_path):
    helm = images.ENGINES / "helm/usr/bin/helm"
    if not helm.exists():
        pytest.skip("Helm is missing: run tools/engines.sh deep")
    image = "registry.example:5000/owner/meshnet:next"
    dist = Checkout(tmp_path / "checkout").build(tmp_path / "dist", "kubernetes", IMAGE=image)
    for manifest in (
        read_output(helm, "template", dist / f"meshnet-{__version__}.tgz"),
        (dist / f"meshnet-{__version__}.yaml").read_text(),
        (dist / f"meshnet-cleanup-{__version__}.yaml").read_text(),
    ):
        assert re.findall(r'image: "(.*)"', manifest) == [image]


@deep_only
def test_make_dist_builds_every_file_reproducibly(tmp_path):
    if not (shutil.which("podman") and (images.ENGINES / "image-base").exists()):
        pytest.skip("podman or the image's base is missing: run tools/engines.sh deep")
    checkout = Checkout(tmp_path / "checkout")
    (tmp_path / "podman").mkdir()
    images.run_with_podman(
        'make -C "$repository" dist "$@"', checkout.directory, tmp_path / "podman"
    )
    dist = checkout.directory / "dist"
    first = hash_files(dist)
    assert read_output("sha256sum", "--check", "SHA256SUMS", cwd=dist).count("OK") == len(first) - 1
    assert len(list(dist.glob("*.deb"))) == 2

    [archive] = dist.glob(f"meshnet-image-{__version__}-*.tar.gz")
    image = images.read_archive(archive, tmp_path)
    assert image.config["config"]["Healthcheck"]["Test"] == ["CMD", "meshnet", "status"]
    listing = read_output("tar", "-tf", image.layers[-1]).lower()
    for name, version in PINS:
        is_locked = f"/{name.replace('-', '_')}-{version}.dist-info" in listing
        assert is_locked or f"/{name.replace('-', '_')}-" not in listing, name
    assert f"/meshnet_ethernet-{__version__}.dist-info" in listing

    sbom = json.loads((dist / f"meshnet-{__version__}.cdx.json").read_text())
    interpreter = {(each.name, each.version) for each in read_archives()}
    assert {(each["name"], each["version"]) for each in sbom["components"]} == PINS | interpreter
    hashes = {hashed["content"] for each in sbom["components"] for hashed in each.get("hashes", ())}
    assert hashes >= {each.sha256 for each in read_archives()}
    assert sbom["metadata"]["component"]["version"] == __version__
    helm = images.ENGINES / "helm/usr/bin/helm"
    for manifest in (
        read_output(helm, "template", "--namespace=meshnet", dist / f"meshnet-{__version__}.tgz"),
        (dist / f"meshnet-{__version__}.yaml").read_text(),
    ):
        assert images.MESHNET_IMAGE in manifest

    # The second build has another directory, time, umask, time zone and locale.
    clone = tmp_path / "clone"
    checkout.git("clone", "--quiet", ".", str(clone))
    (clone / ".venv").symlink_to(sys.prefix)
    variables = {"ARCHITECTURES": "amd64 arm64", "TZ": "JST-9", "LC_ALL": "C"}
    command = [clone / "tools/dist.sh", "python", "deb", "kubernetes", "sbom"]
    subprocess.run(command, env=os.environ | variables, umask=0o077, check=True)
    del first[archive.name], first["SHA256SUMS"]
    assert hash_files(clone / "dist") == first


@deep_only
def test_package_is_built_without_a_python_of_the_host(tmp_path):
    checkout, programs = Checkout(tmp_path / "checkout"), tmp_path / "bin"
    (checkout.directory / ".venv").unlink()  # Leave the shared tools alone.
    programs.mkdir()
    for name in ("python", "python3", PYTHON):
        (programs / name).symlink_to("/bin/false")
    variables = {"PATH": f"{programs}:{os.environ['PATH']}", "PYTHON": "/bin/false"}
    dist = checkout.build(tmp_path / "dist", "deb", "sbom", **variables)
    assert sorted(each.suffix for each in dist.iterdir()) == [".deb", ".json"]


@deep_only
def test_release_workflow_passes_actionlint():
    programs = images.ENGINES / "actionlint/usr/bin"
    if not programs.exists():
        pytest.skip("actionlint is missing: run tools/engines.sh deep")
    command = [programs / "actionlint", f"-shellcheck={programs / 'shellcheck'}"]
    subprocess.run([*command, *ROOT.glob(".github/workflows/*.yml")], check=True)
