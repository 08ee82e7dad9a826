"""The probes of kernel features, and the advice for a host that lacks one."""

import pytest

from meshnet.linux import kernel
from meshnet.node.install.check_host import print_report


@pytest.mark.parametrize(("has_modules", "command"), [(True, "modprobe vxlan"), (False, "")])
def test_only_a_kernel_with_modules_gets_a_command(tmp_path, monkeypatch, has_modules, command):
    monkeypatch.setattr(kernel, "MODULES", tmp_path if has_modules else tmp_path / "absent")
    trouble = kernel.VXLAN.build_trouble()
    assert trouble.command == command
    assert "CONFIG_VXLAN" in trouble.advice


@pytest.mark.parametrize(
    ("membership", "controllers", "expected"),
    [
        ("0::/a\n", "cpuset cpu memory\n", [True, True, True]),
        ("0::/a\n", "cpuset io\n", [False, True, False]),
        ("2:memory:/\n1:cpu,cpuacct:/\n0::/\n", None, [True, True, True]),
        ("2:cpuset:/\n1:memory:/a:cpu\n", None, [False, False, True]),
        ("0::/a\n", None, []),
    ],
    ids=["v2", "small v2", "v1 without mounts", "small v1", "v2 without a mount"],
)
def test_cgroup_controllers(tmp_path, monkeypatch, membership, controllers, expected):
    monkeypatch.setattr(kernel, "_PROC", tmp_path)
    monkeypatch.setattr(kernel, "_CGROUP_ROOTS", (tmp_path / "absent", tmp_path))
    (tmp_path / "self").mkdir()
    (tmp_path / "self/cgroup").write_text(membership)
    if controllers:
        (tmp_path / "cgroup.controllers").write_text(controllers)
    features = kernel.CPU_CGROUP, kernel.CPUACCT_CGROUP, kernel.MEMORY_CGROUP
    assert kernel.probe_cgroup_controllers() == dict(zip(features, expected, strict=False))


@pytest.mark.parametrize(("limit", "is_advised"), [(1024, True), (16384, False)])
def test_check_host_advises_raising_only_a_low_neighbour_limit(capsys, limit, is_advised):
    report = {
        **dict.fromkeys(("kernel", "architecture", "nft", "data_path", "trusted_data_path"), ""),
        **dict.fromkeys(("loaded_modules", "warnings", "errors"), ()),
        "overlay_mtu": 1376,
        "neighbour_limits": {"gc_thresh3": limit},
        "features": [
            {"id": f.id, "available": True, "needed_for": "", "advice": ""} for f in kernel.FEATURES
        ],
    }
    print_report(report)
    assert ("raise" in capsys.readouterr().out) == is_advised
