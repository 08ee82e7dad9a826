"""Copies the running meshnet and its dependencies into a self-contained, permanent location.

A virtual environment in a home directory or a clone may be deleted, or hidden from a service. A
copy needs no network access, and gives the service exactly the versions that the operator tried.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from collections.abc import Collection, Iterator, Mapping
from importlib import metadata
from pathlib import Path, PurePath
from typing import Any

from meshnet.errors import ConfigError
from meshnet.node.install.origin import record_origin
from meshnet.node.install.paths import (
    BUNDLE_DIR,
    COMMAND,
    DISTRIBUTION,
    PYTHON,
    SHIPPED_UNIT,
    STANDBY,
    get_backup_path,
)
from meshnet.version import __version__

_PACKAGE = Path(__file__).parents[2]
_STAGING_DIR = BUNDLE_DIR.with_name(BUNDLE_DIR.name + ".new")
_BACKUP_DIR = get_backup_path(BUNDLE_DIR)
_MANIFEST_NAME = "made-by-meshnet-install.json"
_TRANSIENT_DIRS = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")
_DIST_INFO = f"{DISTRIBUTION.replace('-', '_')}-{__version__}.dist-info"
# PEP 427
_WHEEL = "Wheel-Version: 1.0\nGenerator: meshnet\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
# PEP 3147
_BYTECODE_SUFFIX = f".{sys.implementation.cache_tag}"
_COMMAND_TEXT = f"""#!{PYTHON}
import sys

try:
    from meshnet.__main__ import main
except ImportError:
    sys.exit("meshnet: the system's Python has changed; run as root: {BUNDLE_DIR}/repair")
main()
"""


class Bundle:
    """A self-contained copy of meshnet to install. Raises ConfigError if it cannot be built."""

    def __init__(self, *, protects_home: bool) -> None:
        """List the files to install. ``protects_home`` hides home directories from services."""
        self._files = dict(_list_files())
        self._dist_info = _dist_info()
        self._interpreter = choose_interpreter(
            Path(getattr(sys, "_base_executable", sys.executable)).resolve(),
            Path(f"/usr/bin/python{sys.version_info[0]}.{sys.version_info[1]}"),
            allow_transient=not protects_home,
        )
        self._manifest = {"version": __version__, "content": self._compute_digest()}

    @property
    def is_installed(self) -> bool:
        """True if the install directory holds exactly this copy of meshnet, and it works."""
        try:
            installed = _read_manifest()
        except OSError, ValueError:
            return False
        return bool(installed == self._manifest) and is_runnable()

    def describe_change(self) -> str:
        """Describe the installation, with the replaced version. Call this before `activate`."""
        new = _format_build(self._manifest)
        try:
            old = _format_build(_read_manifest())
        except OSError, ValueError, KeyError, TypeError:
            return f"installed meshnet {new}"
        return f"reinstalled meshnet {new}" if old == new else f"replaced meshnet {old} with {new}"

    def build(self) -> None:
        """Copy meshnet to a staging directory, as a node may be running from the installed copy."""
        if BUNDLE_DIR.exists() and not contains_meshnet():
            raise ConfigError(
                f"{BUNDLE_DIR} exists and is not a meshnet installation; move it away"
            )
        shutil.rmtree(_STAGING_DIR, ignore_errors=True)
        try:
            self._write(_STAGING_DIR)
        except OSError as error:
            shutil.rmtree(_STAGING_DIR, ignore_errors=True)
            raise ConfigError(f"cannot write to {_STAGING_DIR}: {error.strerror}") from error

    def activate(self) -> None:
        """Swap the staged copy of meshnet into the install directory. The node must be stopped.

        If the process is killed meanwhile, at least one of the two versions remains on disk.
        """
        _swap_in_staged()

    def _write(self, root: Path) -> None:
        packages = root / _site_packages()
        for name, source in self._files.items():
            target = packages / name
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(source, target)
        (packages / _DIST_INFO).mkdir()
        for info_path, text in self._dist_info.items():
            (packages / info_path).write_text(text, encoding="utf-8")
        # Create what `venv` would, without pip: `site` locates the packages through pyvenv.cfg.
        (root / "bin").mkdir()
        for link in ("python", "python3"):
            (root / "bin" / link).symlink_to(self._interpreter)
        version = ".".join(map(str, sys.version_info[:3]))
        (root / "pyvenv.cfg").write_text(
            f"home = {self._interpreter.parent}\n"
            f"include-system-site-packages = false\nversion = {version}\n"
        )
        _write_script(root / "bin" / COMMAND.name, _COMMAND_TEXT)
        for script in ("repair", "podman-restart"):
            _write_script(root / script, (_PACKAGE / f"node/install/{script}.sh").read_text())
        shutil.copy(_PACKAGE / "node/install" / SHIPPED_UNIT.name, root)
        shutil.copy(_PACKAGE / "features/docker/standby.py", root / STANDBY.name)
        write_wheel(root, packages)
        record_origin(root)
        # The service cannot write here, so it would otherwise recompile everything at each start.
        subprocess.run(
            [
                root / "bin/python",
                "-m",
                "compileall",
                "-qq",
                "-s",
                root,
                "-p",
                BUNDLE_DIR,
                packages,
            ],
            stdin=subprocess.DEVNULL,
            check=False,
        )
        (root / _MANIFEST_NAME).write_text(json.dumps(self._manifest), encoding="utf-8")

    def _compute_digest(self) -> str:
        """Hash the Python interpreter's path and all program files to install, except bytecode."""
        digest = hashlib.blake2b(str(self._interpreter).encode(), digest_size=16)
        for name, source in sorted(self._files.items()):
            if name.suffix != ".pyc":
                digest.update(str(name).encode() + hashlib.blake2b(source.read_bytes()).digest())
        return digest.hexdigest()


def replace_with_link(target: Path) -> None:
    """Replace the install directory with a symlink to ``target``. Raises ConfigError."""
    try:
        _delete(_STAGING_DIR)
        _STAGING_DIR.symlink_to(target)
    except OSError as error:
        raise ConfigError(f"cannot write {_STAGING_DIR}: {error.strerror}") from error
    _swap_in_staged()


def _swap_in_staged() -> None:
    _delete(_BACKUP_DIR)
    try:
        if os.path.lexists(BUNDLE_DIR):
            BUNDLE_DIR.rename(_BACKUP_DIR)
        _STAGING_DIR.rename(BUNDLE_DIR)
    except OSError as error:  # For example, it is a mount point.
        raise ConfigError(f"cannot replace {BUNDLE_DIR}: {error.strerror}") from error
    _delete(_BACKUP_DIR)


def _read_manifest() -> Any:
    return json.loads((BUNDLE_DIR / _MANIFEST_NAME).read_text(encoding="utf-8"))


def _format_build(manifest: Mapping[str, str]) -> str:
    return f"{manifest['version']} (build {manifest['content'][:8]})"


def choose_interpreter(running: Path, system: Path, *, allow_transient: bool) -> Path:
    """Choose a Python interpreter that a service can rely on. Raises ConfigError if none exists.

    An interpreter in a home directory is deleted with its user and hidden from services. With
    ``allow_transient``, such an interpreter is accepted as a last resort.
    """
    if not _is_transient(running):
        return running
    if system.exists():
        return system
    if allow_transient:
        return running
    raise ConfigError(
        f"a service cannot use {running}; install meshnet with the system Python, {system}"
    )


def contains_meshnet() -> bool:
    """Return True if the install directory holds meshnet, from the installer or in a virtualenv."""
    if (BUNDLE_DIR / _MANIFEST_NAME).exists():
        return True
    return any(BUNDLE_DIR.glob("lib/python3*/site-packages/meshnet*"))


def is_runnable() -> bool:
    """Return True if the interpreter in the install directory runs and can import meshnet."""
    try:
        # Use isolated mode, or Python would import meshnet from a clone in the working directory.
        command = [str(PYTHON), "-I", "-c", "import meshnet"]
        result = subprocess.run(command, capture_output=True, check=False)
    except OSError:
        return False
    return result.returncode == 0


def remove() -> bool:
    """Remove the installed and staged copies of meshnet. Return True if anything was removed."""
    candidates = [_STAGING_DIR, _BACKUP_DIR, *([BUNDLE_DIR] if contains_meshnet() else [])]
    found = [path for path in candidates if path.exists()]
    for path in found:
        _delete(path)
    return bool(found)


def _delete(path: Path) -> None:
    """Delete a directory tree if it exists. For a symlink, delete only the link."""
    if path.is_symlink():
        path.unlink()
    elif path.exists():
        shutil.rmtree(path)


def write_wheel(directory: Path, packages: Path) -> Path:
    """Pack the meshnet in ``packages`` as a wheel, so that another interpreter can install it."""
    wheel = directory / f"{_DIST_INFO.removesuffix('.dist-info')}-py3-none-any.whl"
    found = [*(packages / "meshnet").rglob("*"), *(packages / _DIST_INFO).iterdir()]
    files = {
        path.relative_to(packages).as_posix(): path
        for path in found
        if path.is_file() and path.suffix != ".pyc"
    }
    record = [*files, f"{_DIST_INFO}/WHEEL", f"{_DIST_INFO}/RECORD"]
    with zipfile.ZipFile(wheel, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, path in files.items():
            archive.write(path, name)
        archive.writestr(f"{_DIST_INFO}/WHEEL", _WHEEL)
        archive.writestr(f"{_DIST_INFO}/RECORD", "".join(f"{name},,\n" for name in record))
    return wheel


def _list_files() -> Iterator[tuple[PurePath, Path]]:
    """Yield (path in site-packages, source path) for each file of meshnet and its dependencies."""
    for source in _PACKAGE.rglob("*"):
        if source.is_file() and (source.suffix != ".pyc" or _BYTECODE_SUFFIX in source.suffixes):
            yield PurePath("meshnet") / source.relative_to(_PACKAGE), source
    for distribution in _find_dependencies():
        if distribution.files is None:  # Older Debian packages have no file list.
            raise ConfigError(
                f"cannot copy {distribution.name}: the system package has no file list; "
                "install meshnet in a virtual environment (python3 -m venv)"
            )
        for file in distribution.files:
            source = Path(str(distribution.locate_file(file)))
            if ".." not in file.parts and source.is_file():
                yield PurePath(*file.parts), source


def _dist_info() -> dict[PurePath, str]:
    """Return meshnet's dist-info files, reading them from a regular or editable installation."""
    distribution = metadata.distribution(DISTRIBUTION)
    texts = {
        "METADATA": distribution.read_text("METADATA") or distribution.read_text("PKG-INFO") or "",
        "entry_points.txt": distribution.read_text("entry_points.txt") or "",
    }
    # An editable installation keeps the metadata of the commit at which pip ran.
    version = f"Version: {__version__}"
    texts["METADATA"] = re.sub(r"(?m)^Version: .*$", version, texts["METADATA"], count=1)
    return {PurePath(_DIST_INFO, name): text for name, text in texts.items()}


def _find_dependencies() -> Collection[metadata.Distribution]:
    """Return the distributions that meshnet depends on, transitively."""
    found: dict[str, metadata.Distribution] = {}
    names = [DISTRIBUTION]
    while names:
        name = re.sub(r"[-_.]+", "-", names.pop()).lower()  # PEP 503
        if name in found:
            continue
        try:
            found[name] = metadata.distribution(name)
        except metadata.PackageNotFoundError:
            if name == DISTRIBUTION:
                command = f"{sys.executable} -m pip install PATH-OF-A-CLONE"
                raise ConfigError(f"meshnet was not installed with pip; run: {command}") from None
            continue  # pip skipped this requirement because of an environment marker.
        for line in found[name].requires or ():
            requirement, _, marker = line.partition(";")
            if "extra" not in marker:
                names += re.findall(r"^[\w.-]+", requirement.strip())
    del found[DISTRIBUTION]
    return found.values()


def _site_packages() -> Path:
    return Path(sysconfig.get_path("purelib", "venv", {"base": "."}))


def _is_transient(path: Path) -> bool:
    return any(path.is_relative_to(directory) for directory in _TRANSIENT_DIRS)


def _write_script(path: Path, text: str) -> None:
    path.write_text(text, encoding="utf-8")
    path.chmod(0o755)
