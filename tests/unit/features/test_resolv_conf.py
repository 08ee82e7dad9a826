"""Parsing of the host's resolv.conf, and editing and restoring a container's."""

import os
import resource
from pathlib import Path

import pytest

from meshnet.containers import container_dns, targets
from meshnet.containers.targets import Target
from meshnet.errors import ConfigError
from meshnet.linux.resolv_conf import ResolverConfig, parse_resolver, read_system_servers

FILES = [
    "",
    "nameserver 192.0.2.53",
    "# Docker\nnameserver 192.0.2.53\nnameserver 192.0.2.54\nsearch corp\noptions ndots:5\n",
    "\ufeffnameserver\t192.0.2.53 ; ours\r\n\r\ndomain corp\r\n",
]


def build_target(file):
    return Target("web", Path("/proc/1/ns/net"), "web", resolv_conf=file)


def test_parser_tolerates_bom_crlf_comments_and_invalid_lines():
    assert parse_resolver(FILES[3]) == ResolverConfig(("192.0.2.53",), ("corp",))
    text = "nameserver\nnameserver dns\n#nameserver 192.0.2.1\nnameserver FE80::01%eth0\nsearch ."
    assert parse_resolver(text) == ResolverConfig(("fe80::1%eth0",), ())


def test_systemd_resolved_stub_is_replaced_by_its_upstreams(tmp_path):
    host_file, resolved_file = tmp_path / "ours", tmp_path / "its"
    assert read_system_servers(host_file, resolved_file) == []
    host_file.write_text("nameserver 127.0.0.53\nnameserver 192.0.2.9\n")
    assert read_system_servers(host_file, resolved_file) == ["192.0.2.9"]
    resolved_file.write_text("nameserver 192.0.2.1\nnameserver 127.0.0.54\nnameserver 192.0.2.9\n")
    assert read_system_servers(host_file, resolved_file) == ["192.0.2.1", "192.0.2.9"]


@pytest.mark.parametrize("text", FILES)
def test_edit_sets_sole_server_keeps_options_and_is_reversible(tmp_path, text):
    file = tmp_path / "resolv.conf"
    file.write_bytes(text.encode())
    inode, target = file.stat().st_ino, build_target(file)
    assert container_dns.find_edit_blocker(target) == ""
    container_dns.set_dns_server(target, "10.32.0.9", "old.internal")
    container_dns.set_dns_server(target, "10.32.0.1", "mesh.internal")
    search = ("mesh.internal", *parse_resolver(text).search)
    assert parse_resolver(file.read_text()) == ResolverConfig(("10.32.0.1",), search)
    assert ("\noptions ndots:5" in file.read_text()) == ("ndots" in text)
    container_dns.restore_resolv_conf(target)
    assert (file.read_bytes(), file.stat().st_ino) == (text.encode(), inode)


@pytest.mark.parametrize("text", [None, FILES[2]])
def test_failed_write_leaves_namespace_file_unchanged_or_absent(tmp_path, monkeypatch, text):
    for module in (targets, container_dns):
        monkeypatch.setattr(module, "NETNS_ETC_DIR", tmp_path / "netns")
    target, limits = Target.named("web"), resource.getrlimit(resource.RLIMIT_FSIZE)
    if text:
        target.resolv_conf.parent.mkdir(parents=True)
        target.resolv_conf.write_text(text)
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(text or "") + 10, limits[1]))
    try:
        with pytest.raises(ConfigError, match=r"resolv\.conf cannot be changed"):
            container_dns.set_dns_server(target, "10.32.0.1", "mesh.internal")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert (target.resolv_conf.read_text() if (tmp_path / "netns").exists() else None) == text


@pytest.mark.parametrize("text", ["nameserver 127.0.0.11\n", "search dns.podman\n"])
def test_runtime_dns_server_is_not_replaced(tmp_path, text):
    (file := tmp_path / "resolv.conf").write_text(text)
    assert "runtime" in container_dns.find_edit_blocker(build_target(file))


@pytest.mark.parametrize("kind", ["link", "link as etc", "pipe", "the host's", "huge"])
def test_container_cannot_redirect_the_write_to_other_files(tmp_path, monkeypatch, kind):
    (precious := tmp_path / "resolv.conf").write_text("precious")
    file = tmp_path / "etc" / "resolv.conf"
    file.parent.symlink_to(tmp_path) if kind == "link as etc" else file.parent.mkdir()
    if kind == "link":
        file.symlink_to(precious)
    elif kind == "pipe":
        os.mkfifo(file)
    elif kind == "huge":
        file.write_bytes(bytes(1_000_000))
    elif kind == "the host's":
        file.hardlink_to(precious)
        monkeypatch.setattr(container_dns, "_HOST_FILES", (precious,))
    assert container_dns.find_edit_blocker(build_target(file))
    with pytest.raises(ConfigError, match=r"resolv\.conf"):
        container_dns.set_dns_server(build_target(file), "10.32.0.1", "mesh.internal")
    assert precious.read_text() == "precious"


def test_process_with_the_root_mount_of_pid_1_is_not_edited(monkeypatch):
    """The command may have a private /etc, and no access to /proc/1/root."""
    monkeypatch.setattr(container_dns, "_HOST_FILES", ())
    monkeypatch.setattr(container_dns, "_INIT_MOUNTS", Path("/proc/self/mountinfo"))
    target = Target.process(str(os.getpid()))
    assert "shares the host's" in container_dns.find_edit_blocker(target)
