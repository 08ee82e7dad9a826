"""Reads the settings that a kubelet, kube-proxy or a privileged pod could change machine-wide."""

import contextlib
import re
import stat
from pathlib import Path

# The kernel changes these itself, or the machine's own devices come and go. Reading stat_refresh
# has a side effect.
_VOLATILE = re.compile(
    r"kernel/(ns_last_pid|tainted|perf_event_max_sample_rate|hung_task_warnings)$|vm/stat_refresh"
    r"|net/\w+/(conf|neigh)/(?!all/|default/)|fs/binfmt_misc/"
)


def read_machine_settings() -> dict[str, str]:
    """Return all writable sysctls of the machine, and conntrack's module parameters."""
    paths = [*Path("/proc/sys").rglob("*"), *Path("/sys/module/nf_conntrack/parameters").glob("*")]
    settings = {}
    for path in paths:
        with contextlib.suppress(OSError):  # Some are write-only, or have no value.
            mode = path.stat().st_mode
            if stat.S_ISREG(mode) and mode & stat.S_IWUSR and not _VOLATILE.search(str(path)):
                settings[str(path)] = path.read_text(errors="replace")
    return settings
