"""Installs the CNI plugin for Kubernetes, on a host that may have no Python, libc or shell.

The plugin is a script that names a copy of the interpreter (`interpreter`). A copy is complete and
durable before a script names it, and never changes, so replacing the script is an atomic upgrade.
The caller must see the plugin directory at the same path as the host does.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from meshnet._platform.files import sync_directory
from meshnet.errors import ConfigError, reason_of
from meshnet.features.cni import (
    BIN_DIR,
    CONF_DIR,
    COPIES_DIR,
    PROGRAM,
    get_conflist_name,
    interpreter,
    read_configuration,
)
from meshnet.features.cni.conflist import build_pod_conflist, query_versions
from meshnet.features.cni.outage import remove_record
from meshnet.features.cni.protocol import KUBERNETES
from meshnet.linux.lock_file import lock_descriptor
from meshnet.settings.paths import SERVICE_API
from meshnet.store.files import commit_temp, discard_temp, read_file, write_temp

LOOPBACK = "loopback"
"""The standard plugin that containerd runs for every pod. meshnet supplies it if it is missing."""

_MODULES = {PROGRAM: "meshnet.features.cni.plugin", LOOPBACK: "meshnet.features.cni.loopback"}
# The late imports of a typical ADD. A module that is missing here only loads more slowly.
_PRELOADED = (
    *_MODULES.values(),
    *("meshnet.features.cni.handlers", "encodings.ascii", "encodings.latin_1"),
    *("meshnet.containers.labels", "meshnet.containers.host_ports", "ctypes"),
)
_MARK = "# Installed by meshnet's Kubernetes add-on."
_SCRIPT = """{shebang}
{mark}
import fcntl, gc, os, sys

gc.disable()  # The process is too short-lived to benefit.
sys.dont_write_bytecode = True
# An installer does not remove a locked copy.
fcntl.flock(os.open(os.path.dirname(sys.executable), os.O_RDONLY), fcntl.LOCK_SH)

from {module} import main

main()
sys.stdout.flush()
os._exit(0)  # Finalising the interpreter would only delay the runtime.
"""
_INCOMPLETE = "incomplete"
# A `#!` line ends its path at whitespace, and the loader interprets the other characters.
_UNUSABLE_CHARACTER = re.compile(r"[\s:;$]")
# Linux's BINPRM_BUF_SIZE, minus the newline.
_MAX_SHEBANG_BYTES = 255
# Longer than another installer takes on a slow disk, and than a plugin waits for the node.
_LOCK_TIMEOUT_S = 60.0


def install(
    bin_dir: Path = BIN_DIR,
    conf_dir: Path = CONF_DIR,
    *,
    api: Path = SERVICE_API,
    verify: bool = False,
) -> bool:
    """Install the plugin and its conflist for the node at the socket ``api``; True if changed.

    The previous copy remains, for a rollback and for a plugin that is just starting. Older ones are
    removed unless a plugin runs from them. ``verify`` also test-runs a copy that is already in use,
    and removes it if it fails, so that the next call rewrites it. Raises ConfigError.
    """
    bin_dir = bin_dir.absolute()
    with _translate_errors("install"):
        copy = bin_dir / COPIES_DIR / interpreter.compute_copy_id()
        _check_path(copy, bin_dir)
        for directory in (bin_dir, conf_dir):
            directory.mkdir(parents=True, exist_ok=True)
        with _lock_directory(bin_dir, _LOCK_TIMEOUT_S):
            has_changed = _ensure_copy(copy)
            if verify and not has_changed:
                _verify_copy(copy)
            for name in (PROGRAM, LOOPBACK):
                if name == PROGRAM or _may_replace(bin_dir / name):
                    has_changed |= _write_if_different(bin_dir / name, _build_script(copy, name))
            options = {KUBERNETES: True} | ({} if api == SERVICE_API else {"api": str(api)})
            has_changed |= _write_conflist(conf_dir / get_conflist_name(), options, bin_dir)
            os.utime(copy)
            _remove_old_copies(copy)
    return has_changed


def uninstall(
    bin_dir: Path = BIN_DIR, conf_dir: Path = CONF_DIR, *, api: Path = SERVICE_API
) -> list[Path]:
    """Remove and return what `install` has written, once no plugin runs. Raises ConfigError."""
    copies, scripts = bin_dir / COPIES_DIR, [bin_dir / PROGRAM, bin_dir / LOOPBACK]
    with _translate_errors("uninstall"), contextlib.ExitStack() as stack:
        if bin_dir.exists():
            stack.enter_context(_lock_directory(bin_dir, _LOCK_TIMEOUT_S))
        files = [conf_dir / get_conflist_name(), *filter(_may_replace, scripts)]
        removed = [path for path in files if path.exists()]
        for path in files:
            path.unlink(missing_ok=True)
            discard_temp(path)
        if copies.exists():
            for copy in list(copies.iterdir()):
                _remove_copy(copy, _LOCK_TIMEOUT_S)
            copies.rmdir()
            removed.append(copies)
        remove_record(api)
    return removed


@contextlib.contextmanager
def _translate_errors(verb: str) -> Iterator[None]:
    try:
        yield
    except BlockingIOError:
        raise ConfigError(
            f"cannot {verb} the CNI plugin: another process has locked its directory for "
            f"{_LOCK_TIMEOUT_S:.0f} s; find that process with `lslocks`"
        ) from None
    except OSError as error:
        where = f"{error.filename}: " if error.filename else ""
        raise ConfigError(
            f"cannot {verb} the CNI plugin: {where}{error.strerror or reason_of(error)}; "
            "the CNI directories must be writable, and need 100 MB of free space"
        ) from error


@contextlib.contextmanager
def _lock_directory(directory: Path, timeout_s: float) -> Iterator[None]:
    """Lock a directory exclusively. Raises BlockingIOError after ``timeout_s``."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        lock_descriptor(descriptor, time.monotonic() + timeout_s)
        yield
    finally:
        os.close(descriptor)


def _check_path(copy: Path, bin_dir: Path) -> None:
    is_too_long = len(os.fsencode(interpreter.build_shebang(copy))) > _MAX_SHEBANG_BYTES
    if is_too_long or _UNUSABLE_CHARACTER.search(str(bin_dir)):
        raise ConfigError(
            f"cannot install the CNI plugin in {str(bin_dir)!r}: "
            "use a path of at most 95 bytes, without whitespace, ':', ';' and '$'"
        )


def _ensure_copy(copy: Path) -> bool:
    """Write the copy unless it exists; return True if it was written."""
    is_named_by_plugin = read_file(copy.parent.parent / PROGRAM) == _build_script(copy, PROGRAM)
    if copy.exists() and is_named_by_plugin:
        return False
    copy.parent.mkdir(mode=0o700, exist_ok=True)
    incomplete = copy.with_name(_INCOMPLETE)
    shutil.rmtree(incomplete, ignore_errors=True)  # An installer has crashed.
    if not copy.exists():
        try:
            interpreter.write_copy(incomplete, copy, _PRELOADED)
            incomplete.rename(copy)
        finally:
            shutil.rmtree(incomplete, ignore_errors=True)
    sync_directory(copy.parent)
    sync_directory(copy.parent.parent)
    _verify_copy(copy)
    return True


def _verify_copy(copy: Path) -> None:
    """Run a copy before the runtime depends on it. If it fails, remove it; raise ConfigError."""
    script = copy / "verify"
    _write_if_different(script, _build_script(copy, PROGRAM))
    try:
        result = subprocess.run(
            [script],
            env={"CNI_COMMAND": "VERSION"},
            input=b"",
            capture_output=True,
            timeout=_LOCK_TIMEOUT_S,
            check=False,
        )
        if result.returncode == 0:
            return
        reason = result.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    except (OSError, subprocess.TimeoutExpired) as error:
        reason = reason_of(error)
    _remove_copy(copy, _LOCK_TIMEOUT_S)
    raise ConfigError(
        f"the CNI plugin does not run from {copy.parent}: {reason or 'it has crashed'}; "
        "check that the file system is not mounted with noexec"
    )


def _build_script(copy: Path, name: str) -> bytes:
    shebang = interpreter.build_shebang(copy)
    return os.fsencode(_SCRIPT.format(shebang=shebang, mark=_MARK, module=_MODULES[name]))


def _may_replace(script: Path) -> bool:
    """Return True if a plugin is missing, or is a script that `install` has written."""
    try:
        with script.open("rb") as file:
            return _MARK.encode() in file.read(2 * _MAX_SHEBANG_BYTES)
    except FileNotFoundError:
        return not script.is_symlink()  # The link's target may exist only on the host.


def _write_conflist(path: Path, options: Mapping[str, object], bin_dir: Path) -> bool:
    """Write the pod network's conflist; return True if it has changed."""

    def find_versions(name: str) -> list[str]:
        # A runtime refuses a type with a path, too.
        return [] if "/" in name else query_versions(bin_dir / name)

    installed = read_configuration(path)
    conflist = build_pod_conflist(options, installed, find_versions)
    # The installer of a chained plugin has its own formatting, and may have written meanwhile.
    if conflist == installed or read_configuration(path) != installed:
        return False
    return _write_if_different(path, (json.dumps(conflist, indent=2) + "\n").encode(), 0o644)


def _write_if_different(path: Path, content: bytes, mode: int = 0o755) -> bool:
    """Replace a file atomically; runtimes reload their networks after each write."""
    if read_file(path) == content and path.stat().st_mode & 0o777 == mode:
        return False
    write_temp(path, content, mode=mode)
    commit_temp(path)
    return True


def _remove_old_copies(current: Path) -> None:
    others = [path for path in current.parent.iterdir() if path.name != current.name]
    others.sort(key=lambda path: (path.name != _INCOMPLETE, path.stat().st_mtime_ns))
    for copy in others[:-1]:
        with contextlib.suppress(OSError):  # A plugin still runs; the next installation retries.
            _remove_copy(copy, 0.0)


def _remove_copy(copy: Path, timeout_s: float) -> None:
    """Remove a copy such that a crash leaves no partial one under its name. Raises OSError."""
    incomplete = copy.with_name(_INCOMPLETE)
    if copy != incomplete:
        shutil.rmtree(incomplete, ignore_errors=True)
        with _lock_directory(copy, timeout_s):
            copy.rename(incomplete)
        sync_directory(copy.parent)
    if incomplete.exists():
        shutil.rmtree(incomplete)
