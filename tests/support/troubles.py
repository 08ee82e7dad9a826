"""Separates the troubles that a test causes from the one that the machine's kernel causes."""

from pathlib import Path

# Distributions build ESP as a module, so on their kernels its absence is a fault.
MAY_LACK_ESP = not Path("/proc/modules").exists()


def list_own_troubles(report):
    """Return a report's troubles, except that of a kernel that was built without ESP."""
    expected = {("kernel-feature-missing", "esp")} if MAY_LACK_ESP else set()
    return [row for row in report["troubles"] if (row["id"], row["about"]) not in expected]
