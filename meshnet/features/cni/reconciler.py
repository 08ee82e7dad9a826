"""Keeps the add-on's plugin installed while other programs change the CNI directories."""

from __future__ import annotations

import contextlib
import logging
import operator
import time
from collections.abc import Callable
from pathlib import Path

from meshnet.errors import ConfigError
from meshnet.features.cni import (
    COPIES_DIR,
    ERROR_FILE,
    list_configurations,
    read_configuration,
    uses_plugin,
)
lazy from meshnet.features.cni import standalone

# Debounce: another installer may write a file in place, which is invalid until it has finished.
QUIET_PERIOD_S = 0.2
# A failed installation may have written a whole copy of the interpreter.
RETRY_DELAY_S = 5.0
_MOUNTS = Path("/proc/self/mountinfo")

_log = logging.getLogger("meshnet")


class PluginReconciler:
    """Installs and repairs the plugin's files, and writes what it cannot repair to `ERROR_FILE`."""

    def __init__(
        self,
        bin_dir: Path,
        conf_dir: Path,
        api: Path,
        pod_dir: Path,
        run_installer: Callable[[Callable[[], bool]], bool] = operator.call,
    ) -> None:
        """``run_installer`` calls its argument, possibly in a child process to save memory."""
        self._run_installer = run_installer
        self._bin_dir, self._conf_dir, self._api = bin_dir, conf_dir, api
        self._error_file = pod_dir / ERROR_FILE
        self._mount_roots = self._read_mount_roots()
        self._fingerprint: list[object] | None = None
        self._retry_at = 0.0

    def install(self, *, verify: bool = False) -> bool:
        """Install the plugin, and return True if a file has changed. Raises ConfigError."""
        # Taken first, so that the next check notices a change that races with the installation.
        fingerprint, self._fingerprint = self._take_fingerprint(), None
        try:
            self._check_mounts()
            has_changed = self._install_files(verify=verify)
        except ConfigError as error:
            self._retry_at = time.monotonic() + RETRY_DELAY_S
            self._record_error(str(error))
            raise
        # After a repair, the same damage would yield the same fingerprint.
        self._fingerprint = None if has_changed else fingerprint
        self._record_error(self._describe_missing_plugins())
        return has_changed

    def repair(self) -> None:
        """Install the plugin again if its directories have changed. Call this periodically."""
        fingerprint = self._take_fingerprint()
        if fingerprint == self._fingerprint or time.monotonic() < self._retry_at:
            return
        time.sleep(QUIET_PERIOD_S)
        try:
            if fingerprint == self._take_fingerprint() and self.install(verify=True):
                _log.warning("plugin repaired")
        except ConfigError as error:
            _log.error("plugin not installed", extra={"reason": str(error)})

    def _install_files(self, *, verify: bool) -> bool:
        def install() -> bool:
            return standalone.install(self._bin_dir, self._conf_dir, api=self._api, verify=verify)

        try:
            return self._run_installer(install)
        except OSError as error:
            raise ConfigError(
                f"cannot install the CNI plugin: {error}; check the pod's log"
            ) from error

    def _take_fingerprint(self) -> list[object]:
        """Return a value that changes with the configurations, the plugins and the copies."""
        found: list[object] = [self._read_mount_roots()]
        with contextlib.suppress(OSError):  # A missing directory changes the value, too.
            paths = [*list_configurations(self._conf_dir), *self._bin_dir.iterdir()]
            paths += (self._bin_dir / COPIES_DIR).glob("*/*")
            for path in sorted(paths):
                status = path.lstat()
                found.append((path, status.st_ino, status.st_size, status.st_ctime_ns))
        return found

    def _read_mount_roots(self) -> dict[str, str]:
        """Return the source of each CNI directory that is a mount point (proc_pid_mountinfo(5))."""
        directories = (str(self._bin_dir), str(self._conf_dir))
        rows = (line.split(" ") for line in _MOUNTS.read_text(errors="replace").split("\n") if line)
        return {row[4]: row[3] for row in rows if row[4] in directories}

    def _check_mounts(self) -> None:
        """Raise ConfigError if a bind mount has followed its directory away from the host path."""
        for directory, root in self._read_mount_roots().items():
            if root != self._mount_roots.get(directory, root):
                raise ConfigError(
                    f"{directory} was deleted or moved on the host, so the pod cannot write to it; "
                    "delete this node's meshnet pod"
                )

    def _describe_missing_plugins(self) -> str:
        """Return an error if the runtime's network has meshnet, but lacks another executable."""
        with contextlib.suppress(OSError, LookupError, TypeError, AttributeError, ValueError):
            path = list_configurations(self._conf_dir)[0]
            network = read_configuration(path) if uses_plugin(path) else None
            for plugin in network.get("plugins", [network]) if network else ():
                program = self._bin_dir / plugin["type"]
                # A link's target may exist only on the host.
                if not (
                    program.is_symlink() or (program.exists() and program.stat().st_mode & 0o111)
                ):
                    return (
                        f"{path} names the plugin {plugin['type']!r}, which is not an executable "
                        f"in {self._bin_dir}; install that plugin, or remove it from the network"
                    )
        return ""

    def _record_error(self, text: str) -> None:
        with contextlib.suppress(OSError):  # The node must keep running.
            self._error_file.write_text(text, errors="replace")
