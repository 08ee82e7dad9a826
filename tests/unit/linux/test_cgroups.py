"""Finding a container's cgroups in the layouts of each runtime, cgroup driver and version."""

from collections import Counter

import pytest

from meshnet.linux.containers.cgroups import CgroupError
from support.cgroup_mounts import build_locator

ID, OTHER, POD = "ab" * 32, "cd" * 32, "ef" * 32
UID = "0a1b2c3d-1111-2222-3333-444455556666"
POD_SLICE = (
    f"kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod{UID.replace('-', '_')}.slice"
)
# The runtime's id, the expected cgroup, and the cgroups of the processes below it.
LAYOUTS = {
    "docker": (ID[:12], f"docker/{ID}", [""]),
    "docker-systemd": (ID[:12], f"system.slice/docker-{ID}.scope", [""]),
    "init-in-docker": (ID[:12], f"docker/{ID}", ["init.scope"]),
    "podman": (ID[:12], f"libpod_parent/libpod-{ID}", [""]),
    "podman-systemd": (ID[:12], f"machine.slice/libpod-{ID}.scope", ["container"]),
    "podman-pod": (ID[:12], f"libpod_parent/{POD}", [f"libpod-{ID}", f"libpod-{OTHER}"]),
    "podman-pod-systemd": (
        ID[:12],
        f"machine.slice/machine-libpod_pod_{POD}.slice",
        [f"libpod-{ID}.scope", f"libpod-{OTHER}.scope"],
    ),
    "pod": (UID, f"kubepods/burstable/pod{UID}", [ID, OTHER]),
    "pod-systemd": (UID, POD_SLICE, [f"cri-containerd-{ID}.scope", f"crio-{OTHER}.scope"]),
    "service": ("", "system.slice/a\\x2db.service", [""]),
}
# The hierarchies of /proc/PID/cgroup that hold a container, and the one for CPU and for memory.
VERSIONS = {
    "v1": (["cpu,cpuacct", "memory"], "cpu,cpuacct", "memory"),
    "hybrid": (["cpu,cpuacct", "memory", ""], "cpu,cpuacct", "memory"),
    "v2": ([""], "", ""),
}


def format_membership(hierarchies, path):
    return "".join(f"1:{name}:/{path}\n" for name in hierarchies).encode()


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_finds_the_cgroup_of_a_container_or_pod(tmp_path, layout, version):
    (runtime_id, expected, children), (hierarchies, cpu, memory) = (
        LAYOUTS[layout],
        VERSIONS[version],
    )
    paths = [f"{expected}/{child}" for child in children]
    members = [format_membership(hierarchies, path) for path in paths]
    locator = build_locator(tmp_path, hierarchies, paths)
    found = locator.locate(members, Counter(members), runtime_id)
    assert found.cpu == found.cpuacct == (f"{tmp_path}/fs{cpu}/{expected}", version == "v2")
    assert found.memory.path == f"{tmp_path}/fs{memory}/{expected}"
    assert set(found.children) == {f"{found.cpu.path}/{each}" for each in children if each}


@pytest.mark.parametrize(
    ("root", "path"),
    [("/../../..", f"../../burstable/pod{UID}"), ("/outer", f"outer/kubepods/burstable/pod{UID}")],
    ids=["cgroup-namespace", "bind-mount"],
)
def test_finds_a_cgroup_below_a_mount_with_another_root(tmp_path, root, path):
    locator = build_locator(tmp_path, [""], [f"kubepods/burstable/pod{UID}"], root)
    members = [format_membership([""], f"{path}/{ID}")]
    found = locator.locate(members, Counter(members), UID)
    assert found.cpu.path == f"{tmp_path}/fs/kubepods/burstable/pod{UID}"


@pytest.mark.parametrize(
    ("own", "other", "root", "reason"),
    [
        ("", "a", "/", "shares its cgroup"),
        ("a", "a", "/", "shares its cgroup"),
        ("a", "a/b", "/", "shares its cgroup"),
        ("../a", "b", "/", "cannot see its cgroup"),
        ("a", "b", "/b", "cannot see its cgroup"),
    ],
)
def test_a_shared_or_invisible_cgroup_is_refused(tmp_path, own, other, root, reason):
    member, outsider = format_membership([""], own), format_membership([""], other)
    with pytest.raises(CgroupError, match=reason):
        build_locator(tmp_path, [""], ["a/b"], root).locate(
            [member], Counter([member, outsider]), ""
        )


@pytest.mark.parametrize("version", ["v1", "v2"])
def test_the_working_set_omits_the_inactive_page_cache(tmp_path, version):
    hierarchies, _, memory = VERSIONS[version]
    members = [format_membership(hierarchies, "a")]
    found = build_locator(tmp_path, hierarchies, ["a"]).locate(members, Counter(members), "")
    files = {"stat": "active_file 7\ninactive_file 300", "current": 1000, "max": "max"}
    if version == "v1":
        stat = "inactive_file 5\ntotal_inactive_file 300"
        files = {"stat": stat, "usage_in_bytes": 1000, "limit_in_bytes": 2**63 - 4096}
    for name, text in files.items():
        (tmp_path / f"fs{memory}/a/memory.{name}").write_text(f"{text}\n")
    assert found.read_memory() == (700, 0)
