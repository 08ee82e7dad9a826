"""Copies the running meshnet, its dependencies and its Python into a permanent location.

A virtual environment or a Python in a home directory may be deleted, or hidden from a service, and
a distribution replaces its Python. A copy needs no network access, and gives the service exactly
the versions that the operator tried. It is a virtual environment of the Python in its `python/`,
because only there does every distribution's `site` use the same directory and ignore the user's.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import mmap
import os
import re
import shutil
import stat
import struct
import subprocess
import sys
import sysconfig
from collections.abc import Collection, Iterator, Mapping
from functools import cached_property
from importlib import metadata
from importlib.util import cache_from_source
from pathlib import Path
from typing import Any

from meshnet.errors import ConfigError
from meshnet.linux import interpreter
from meshnet.node.install import paths
from meshnet.node.install.disk import read
from meshnet.node.install.file_plan import choose_unit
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

_HERE = Path(__file__).parent
_PACKAGE = _HERE.parents[1]
_STAGING_DIR = BUNDLE_DIR.with_name(BUNDLE_DIR.name + ".new")
_BACKUP_DIR = get_backup_path(BUNDLE_DIR)
_MANIFEST_NAME = "made-by-meshnet-install.json"
_SITE_PACKAGES = Path(sysconfig.get_path("purelib", "venv", {"base": "."}))
_EXECUTABLE = "python/bin/python3"
# The paths at which the interpreter looks for its modules, relative to its executable.
_STANDARD_LIBRARY = f"python/{sys.platlibdir}/{interpreter.STANDARD_LIBRARY.name}"
_EXTENSIONS = f"{_STANDARD_LIBRARY}/lib-dynload"
# These libraries must match the host's loader.
_C_LIBRARY = re.compile(r"ld(-|64)|lib(c|dl|m|pthread|resolv|rt|util)\.")
_COMMAND_TEXT = f"#!{PYTHON}\nfrom meshnet.__main__ import main\n\nmain()\n"
_VENV_TEXT = f"home = {BUNDLE_DIR}/python/bin\ninclude-system-site-packages = false\n"
# The command `compileall` would fail for any file that is not meant for this Python.
_COMPILE = """
import compileall, sys
compileall.compile_dir(sys.argv[1], quiet=2, stripdir=sys.argv[1], prependdir=sys.argv[2])
"""

# elf(5), in the word size and byte order of this process. `P` is an address, an offset or a size.
_FILE_HEADER = struct.Struct(f"24x{2 * struct.calcsize('P')}xP10x2H")
_SECTION_HEADER = struct.Struct("2I4PI")
_DYNAMIC_ENTRY = struct.Struct("2P")
_SHT_DYNAMIC = 6
_DT_NULL, _DT_RPATH, _DT_DEBUG, _DT_RUNPATH = 0, 15, 21, 29

_SEARCH_PATH = b"$ORIGIN/../lib\0"
# The string table has no free space, so the path replaces the name of a weak symbol that only a
# profiler or libitm would define. The C runtime's start files put one into every executable.
_SPARE_STRING = re.compile(re.escape(_SEARCH_PATH) + rb"|__gmon_start__\0|_ITM_registerTMClone")
# Outside /usr and /etc, this prefix is that of a private build, such as conda's.
_OPENSSL_PREFIX = re.compile(rb'OPENSSLDIR: "(?!/usr/|/etc/)(/[^"\0]{3,}/)ssl"')
_OPENSSL_DIRECTORY = re.compile(rb'OPENSSLDIR: "([^"\0]+)"')
_REMEDY = "install meshnet with a Python that uv has downloaded"

_ORIGIN_NAME = "origin.json"


class Bundle:
    """A self-contained copy of meshnet to install. Raises ConfigError if it cannot be built."""

    @cached_property
    def _packages(self) -> dict[str, Path]:
        return {f"{_SITE_PACKAGES}/{name}": source for name, source in _list_packages()}

    @cached_property
    def _binaries(self) -> dict[str, Path]:
        return dict(_list_binaries())

    @cached_property
    def _manifest(self) -> dict[str, str]:
        """The version, and a digest of the packages' contents and of the interpreter's metadata."""
        digest = hashlib.blake2b(digest_size=16)
        for name, source in sorted(self._packages.items()):
            digest.update(os.fsencode(name) + hashlib.sha256(source.read_bytes()).digest())
        for name, source in sorted(self._binaries.items()):
            status = source.stat()
            digest.update(f"{name} {status.st_size} {status.st_mtime_ns}".encode())
        return {"version": __version__, "content": digest.hexdigest()}

    @property
    def is_installed(self) -> bool:
        """True if the install directory holds exactly this copy of meshnet, and it works."""
        if all(each.is_relative_to(BUNDLE_DIR) for each in (_PACKAGE, Path(sys.base_prefix))):
            return True  # This process runs from the copy, or from the container image's tree.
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
        umask = os.umask(0o022)  # Every user runs the command, and only root may change it.
        try:
            self._write(_STAGING_DIR)
        except (OSError, ConfigError) as error:
            shutil.rmtree(_STAGING_DIR, ignore_errors=True)
            if isinstance(error, ConfigError):
                raise
            raise ConfigError(f"cannot write to {_STAGING_DIR}: {error.strerror}") from error
        finally:
            os.umask(umask)

    def activate(self) -> None:
        """Swap the staged copy of meshnet into the install directory. The node must be stopped.

        If the process is killed meanwhile, at least one of the two versions remains on disk.
        """
        _swap_in_staged()

    def _write(self, root: Path) -> None:
        modules = {
            f"{_STANDARD_LIBRARY}/{name}": source
            for name, source in interpreter.list_standard_library()
        }
        _copy_files(root, self._packages | self._binaries | modules)
        for name in self._binaries:
            relocate(root / name, is_executable=name == _EXECUTABLE)
        (root / _EXECUTABLE).chmod(0o755)
        (root / _EXTENSIONS).mkdir(exist_ok=True)  # Even a Python without any looks for it.
        (root / "bin").mkdir()
        for link in ("python", "python3"):
            (root / "bin" / link).symlink_to(f"../{_EXECUTABLE}")
        (root / "pyvenv.cfg").write_text(_VENV_TEXT, encoding="utf-8")
        _write_script(root / "bin" / COMMAND.name, _COMMAND_TEXT)
        _write_script(root / "podman-restart", (_HERE / "podman-restart.sh").read_text("utf-8"))
        shutil.copyfile(_HERE / SHIPPED_UNIT.name, root / SHIPPED_UNIT.name)
        shutil.copyfile(_PACKAGE / "features/docker/standby.py", root / STANDBY.name)
        record_origin(root)
        # The service cannot write here, so it would otherwise recompile everything at each start.
        # This also tests the copied interpreter, while the node still runs on the previous one.
        interpreter.run_python(root / _EXECUTABLE, "-S", "-c", _COMPILE, root, BUNDLE_DIR)
        (root / _MANIFEST_NAME).write_text(json.dumps(self._manifest), encoding="utf-8")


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


def remove_replaced() -> None:
    """Delete the copy that `activate` has replaced. This can take seconds, so let the node run."""
    if BUNDLE_DIR.exists():  # After an interrupted swap, it may be the only copy.
        _delete(_BACKUP_DIR)


def _read_manifest() -> Any:
    return json.loads((BUNDLE_DIR / _MANIFEST_NAME).read_text(encoding="utf-8"))


def _format_build(manifest: Mapping[str, str]) -> str:
    return f"{manifest['version']} (build {manifest['content'][:8]})"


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


def _copy_files(root: Path, files: Mapping[str, Path]) -> None:
    """Copy ``files`` with their bytecode, but without their modes and SELinux labels."""
    for directory in {name.rpartition("/")[0] for name in files}:
        (root / directory).mkdir(parents=True, exist_ok=True)
    for directory in {name.rpartition("/")[0] for name in files if name.endswith(".py")}:
        (root / directory / "__pycache__").mkdir()
    for name, source in files.items():
        target = f"{root}/{name}"
        shutil.copyfile(source, target)
        if name.endswith(".py"):
            # Bytecode is valid only for the modification time of its source.
            os.utime(target, ns=(source.stat().st_mtime_ns,) * 2)
            with contextlib.suppress(FileNotFoundError):
                shutil.copyfile(cache_from_source(source), cache_from_source(target))


def _list_binaries() -> Iterator[tuple[str, Path]]:
    """Yield (path in the bundle, source path) for each ELF file of the interpreter.

    This includes the distribution's libraries, which it may remove together with its Python.
    """
    extensions = list(interpreter.list_extension_modules())
    yield _EXECUTABLE, Path(sys.executable)
    yield from ((f"{_EXTENSIONS}/{path.name}", path) for path in extensions)
    for path in interpreter.list_libraries(extensions):
        if _C_LIBRARY.match(path.name):
            check_owned_by_root(path)
        else:
            yield f"python/lib/{path.name}", path


def _list_packages() -> Iterator[tuple[str, Path]]:
    """Yield (path in site-packages, source path) for each file of meshnet and its dependencies."""
    yield from interpreter.list_files(_PACKAGE)
    for distribution in _find_dependencies():
        if distribution.files is None:  # A distribution's package may omit the file list.
            raise ConfigError(
                f"cannot copy {distribution.name}: the system package has no file list; "
                "install meshnet in a virtual environment (python3.15 -m venv)"
            )
        for file in distribution.files:
            if ".." not in file.parts and file.suffix != ".pyc":
                yield str(file), Path(str(file.locate()))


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


def _write_script(path: Path, text: str) -> None:
    path.write_text(text, encoding="utf-8")
    path.chmod(0o755)


def relocate(path: Path, *, is_executable: bool) -> None:
    """Make an ELF file use the libraries of its own tree. Raises OSError or ConfigError.

    The executable gets a DT_RPATH, which also applies to every shared object that has no search
    path of its own (ld.so(8)). The shared objects therefore lose theirs. No edit changes the size
    of a file.
    """
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as image:
        dynamic, strings = _find_dynamic_section(image, path.name)
        old = list(_DYNAMIC_ENTRY.iter_unpack(image[dynamic]))
        new = [each for each in old if each[0] not in (_DT_NULL, _DT_RPATH, _DT_RUNPATH)]
        if is_executable:
            spare = _SPARE_STRING.search(image[strings])
            if spare is None:
                raise ConfigError(f"cannot copy {path.name}: no room for a search path; {_REMEDY}")
            image.seek(strings.start + spare.start())
            image.write(_SEARCH_PATH)
            new.append((_DT_RPATH, spare.start()))
        if len(new) == len(old):  # The final DT_NULL needs an entry, and only debuggers use this.
            new = [each for each in new if each[0] != _DT_DEBUG]
        new += [(_DT_NULL, 0)] * (len(old) - len(new))
        image[dynamic] = b"".join(_DYNAMIC_ENTRY.pack(*each) for each in new)
        if path.name.startswith("libcrypto"):
            image[:] = _replace_openssl_prefix(image[:])
            for directory in _OPENSSL_DIRECTORY.findall(image):
                check_owned_by_root(Path(os.fsdecode(directory)))


def check_owned_by_root(path: Path) -> None:
    """Raise ConfigError if a user could replace ``path``, from which the copy would load code."""
    for each in filter(Path.exists, (path, *path.parents)):
        status = each.stat()
        if status.st_uid != 0 or status.st_mode & stat.S_IWOTH:
            raise ConfigError(f"this Python needs {path}, which a user can change; {_REMEDY}")


def _replace_openssl_prefix(library: bytes) -> bytes:
    """Make a private OpenSSL trust the host's certificate authorities, and find no openssl.cnf.

    That file can load modules, and a user may own the former one. Slashes pad each path.
    """
    found = _OPENSSL_PREFIX.search(library)
    if found is None:
        return library
    prefix = found[1]
    library = library.replace(prefix + b"ssl/cert", b"/etc/".rjust(len(prefix), b"/") + b"ssl/cert")
    return library.replace(prefix, b"/" * len(prefix))


def _find_dynamic_section(image: mmap.mmap, name: str) -> tuple[slice, slice]:
    """Return the extents of the dynamic section and of its string table. Raises ConfigError."""
    table, header_bytes, count = _FILE_HEADER.unpack_from(image)
    headers = [_SECTION_HEADER.unpack_from(image, table + n * header_bytes) for n in range(count)]
    extents = [slice(start, start + size) for *_, start, size, _link in headers]
    for (_name, kind, *_, link), extent in zip(headers, extents, strict=True):
        if kind == _SHT_DYNAMIC:
            return extent, extents[link]
    raise ConfigError(f"cannot copy {name}: it has no dynamic section; {_REMEDY}")


class Package:
    """The counterpart of `Bundle` for a meshnet that dpkg has installed, and so needs no copy."""

    @property
    def is_installed(self) -> bool:
        """True unless the host still has an installation that the package must take over."""
        return paths.BUNDLE_DIR.resolve() == paths.PROGRAM or not contains_meshnet()

    def describe_change(self) -> str:
        """Describe the takeover."""
        return f"the package has taken over from {paths.BUNDLE_DIR}"

    def build(self) -> None:
        """Do nothing, because dpkg has unpacked the program."""

    def activate(self) -> None:
        """Replace the bundle and its unit. The node must be stopped. Raises ConfigError.

        The bundle's path becomes a symlink to the package, because plugin launchers, an edited
        unit and the operator's scripts may name it.
        """
        shipped = read(paths.BUNDLE_DIR / paths.SHIPPED_UNIT.name)
        try:
            if not choose_unit(read(paths.UNIT), shipped, ""):
                # The unit would override that of the package.
                paths.ENABLED_UNIT.unlink(missing_ok=True)
                paths.UNIT.unlink(missing_ok=True)
        except OSError as error:
            raise ConfigError(f"cannot remove {error.filename}: {error.strerror}") from error
        replace_with_link(paths.PROGRAM)


def is_package_being_removed() -> bool:
    """Return True if the package's prerm script runs this command. See dpkg(1), ENVIRONMENT."""
    return paths.IS_PACKAGED and os.environ.get("DPKG_MAINTSCRIPT_NAME") == "prerm"


def record_origin(bundle_dir: Path) -> None:
    """Record the running command and its code in a new bundle. Raises OSError."""
    command = Path(sys.argv[0])
    if command.name == paths.COMMAND.name and Path(sys.prefix) != paths.BUNDLE_DIR:
        origin = {
            "invocation": command.name if shutil.which("meshnet") == str(command) else str(command),
            "command": str(command.absolute()),
            "source": str(_PACKAGE),
        }
        (bundle_dir / _ORIGIN_NAME).write_text(json.dumps(origin), encoding="utf-8")


def find_original_invocation() -> str | None:
    """Return the command that installed the bundle, as the operator typed it; None if unknown."""
    return _read_origin().get("invocation")


def find_other_build() -> Path | None:
    """Return the command of another build that the operator may have meant, if a bundle runs.

    The bundle's command often precedes the others in PATH, so `meshnet install` would not upgrade.
    """
    if paths.IS_PACKAGED or Path(sys.prefix) != paths.BUNDLE_DIR:
        return None
    if paths.PACKAGE_DIR.is_dir():
        return paths.PACKAGE_COMMAND
    origin = _read_origin()
    if not origin or not Path(origin["command"]).exists():
        return None
    is_same = _hash_modules(Path(origin["source"])) == _hash_modules(_PACKAGE)
    return None if is_same else Path(origin["command"])


def _read_origin() -> dict[str, str]:
    try:
        return dict(json.loads((paths.BUNDLE_DIR / _ORIGIN_NAME).read_text(encoding="utf-8")))
    except OSError, ValueError:
        return {}


def _hash_modules(source: Path) -> bytes:
    """Hash the Python modules below ``source``. Return no bytes if one is unreadable."""
    digest = hashlib.blake2b()
    try:
        # A user may own the source, so root reads neither a FIFO nor a whole file at once.
        for path in filter(Path.is_file, sorted(source.rglob("*.py"))):
            with path.open("rb") as file:
                hashlib.file_digest(file, lambda: digest)
    except OSError:
        return b""
    return digest.digest()
