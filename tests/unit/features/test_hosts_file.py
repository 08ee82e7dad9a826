"""Edits to a container's hosts file, which make its host name resolve to its mesh addresses."""

from pathlib import Path

import pytest

from meshnet.containers import container_dns
from meshnet.containers.labels import ContainerDescription
from meshnet.containers.targets import Target
from meshnet.errors import ConfigError

ADDRESSES = ["fd00::7/64", "10.32.0.7/12"]
MESH = ["10.32.0.7", "fd00::7"]


def build_target(file, hostname):
    description = ContainerDescription(hostname=hostname)
    return Target("db", Path("/proc/1/ns/net"), "db", description=description, hosts=file)


def resolve(file, name):
    rows = (line.partition("#")[0].lower().split() for line in file.read_text().splitlines())
    return [row[0] for row in rows if name in row[1:]]


@pytest.mark.parametrize(
    "own_lines",
    [
        "172.17.0.2\tdb.shop.test db\n2001:db8::2\tdb.shop.test db\n",
        "172.17.0.2 DB.shop.test db # no newline",
        "::1 ip6-loopback localhost db.shop.test db\n",
        "",
    ],
)
def test_host_name_resolves_only_to_the_mesh_until_the_file_is_restored(tmp_path, own_lines):
    file, text = tmp_path / "hosts", f"# db.shop.test\n\n192.0.2.9 db2\n{own_lines}"
    file.write_text(text)
    target, inode = build_target(file, "db.shop.test"), file.stat().st_ino
    others = {name: resolve(file, name) for name in ("db2", "localhost", "ip6-loopback")}
    container_dns.set_own_addresses(target, ["10.32.0.9/12"])
    container_dns.set_own_addresses(target, ADDRESSES)
    assert resolve(file, "db") == resolve(file, "db.shop.test") == MESH
    assert {name: resolve(file, name) for name in others} == others
    container_dns.restore_files(target)
    assert (file.read_text(), file.stat().st_ino) == (text, inode)


def test_containers_that_share_the_file_keep_their_entries_until_the_last_leaves(tmp_path):
    (file := tmp_path / "hosts").write_text(text := "10.88.0.2 main\n127.0.0.1 sidecar\n")
    targets = main, sidecar = build_target(file, "main"), build_target(file, "sidecar")
    container_dns.set_own_addresses(sidecar, ADDRESSES, targets)
    container_dns.restore_files(main, [sidecar])
    assert resolve(file, "main") == resolve(file, "sidecar") == MESH
    container_dns.restore_files(sidecar)
    assert file.read_text() == text


@pytest.mark.parametrize("hostname", ["", "localhost", "db 192.0.2.1"])
def test_reserved_or_invalid_host_name_is_not_written(tmp_path, hostname):
    (file := tmp_path / "hosts").write_text(text := "127.0.0.1 localhost\n")
    container_dns.set_own_addresses(build_target(file, hostname), ADDRESSES)
    assert file.read_text() == text


def test_symlink_is_not_followed(tmp_path):
    (other := tmp_path / "other").write_text("precious")
    (file := tmp_path / "hosts").symlink_to(other)
    with pytest.raises(ConfigError, match="hosts"):
        container_dns.set_own_addresses(build_target(file, "db"), ADDRESSES)
    assert other.read_text() == "precious"
