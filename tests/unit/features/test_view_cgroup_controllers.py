"""A missing cgroup controller removes only its own figures from a container's usage."""

from collections import Counter
from types import SimpleNamespace

import pytest

from meshnet.features.view.usage.container import ContainerMeter
from meshnet.linux.containers.processes import Process
from support.cgroup_mounts import build_locator

ID = "ab" * 32
CGROUP = f"docker/{ID}"
V1 = ("cpuacct", "cpu", "memory")


def list_files(is_v2, seconds):
    """Return each controller's files, for half a core that is throttled in every second period."""
    usage, periods = seconds * 500_000, f"nr_periods {10 * seconds}\nnr_throttled {5 * seconds}\n"
    if is_v2:
        return {
            "": {"cpu.stat": f"usage_usec {usage}\n"},
            "cpu": {"cpu.stat": f"usage_usec {usage}\n{periods}", "cpu.max": "50000 100000"},
            "memory": {"memory.stat": "inactive_file 1", "memory.current": 701, "memory.max": 900},
        }
    return {
        "cpuacct": {"cpuacct.usage": usage * 1000},
        "cpu": {"cpu.stat": periods, "cpu.cfs_quota_us": 50000, "cpu.cfs_period_us": 100000},
        "memory": {
            "memory.stat": "total_inactive_file 1",
            "memory.usage_in_bytes": 701,
            "memory.limit_in_bytes": 900,
        },
    }


def measure(directory, version, missing, runtime_id):
    """Return the usage and the fact of a container on a host that lacks a controller."""
    paths = {} if version == "v2" else {name: CGROUP for name in V1 if name != missing}
    if version != "v1":  # On a hybrid host, Docker's cgroupfs driver does not use this hierarchy.
        paths[""] = CGROUP if version == "v2" else "system.slice/containerd.service"
    locator = build_locator(directory, paths, paths.values())
    own = "".join(f"1:{name}:/{path}\n" for name, path in paths.items()).encode()
    table = SimpleNamespace(
        find=lambda _: [Process(1, 1, 1, own)],
        cgroup_sizes=Counter([own, b"0::/system.slice/containerd.service\n"]),
    )
    meter = ContainerMeter(1, runtime_id, 0.0)
    for seconds in (10, 20):
        for controller, files in list_files(version == "v2", seconds).items():
            for name, text in files.items() if controller != missing else ():
                mount = "fs" if version == "v2" else f"fs{controller}"
                (directory / mount / CGROUP / name).write_text(f"{text}\n")
        meter.locate(table, locator, seconds)
        usage = meter.sample(seconds)
    return usage, meter.build_fact("id", 0)


@pytest.mark.parametrize("runtime_id", [ID[:12], ""], ids=["container", "process"])
@pytest.mark.parametrize("version", ["v1", "hybrid", "v2"])
@pytest.mark.parametrize(
    ("missing", "usage", "limits", "remedy"),
    [
        (None, (0.5, 700, 0.5), (0.5, 900), ""),
        ("memory", (0.5, None, 0.5), (0.5, 0), "cgroup_enable=memory"),
        ("cpu", (0.5, 700, 0), (0, 900), ""),
        ("cpuacct", (None, 700, 0.5), (0.5, 900), "CONFIG_CGROUP_CPUACCT"),
    ],
)
def test_other_figures_remain(tmp_path, version, runtime_id, missing, usage, limits, remedy):
    if (version, missing) == ("v2", "cpuacct"):  # cgroup v2 always accounts for CPU time.
        usage, remedy = (0.5, 700, 0.5), ""
    found, fact = measure(tmp_path, version, missing, runtime_id)
    assert (found, (fact.cpu_limit, fact.memory_limit)) == (usage, limits)
    assert remedy in fact.error
    assert bool(fact.error) == bool(remedy)
