"""An unprivileged user can neither redirect root's writes to resolv.conf nor block an attach."""

import contextlib
import errno
import fcntl
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from meshnet.containers import container_dns
from meshnet.containers.targets import Target
from meshnet.errors import ConfigError
from meshnet.linux import netns, userns
from meshnet.linux.netns import NetworkNamespace, get_netns_path
from netns.fixtures.attaching import AUTO, Site

USER, SUBORDINATE = 54321, 200000
AS_USER = ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups")
ROOTLESS = (*AS_USER, "unshare", "--map-root-user", "--net", "--mount")
ORIGINAL = "nameserver 192.0.2.53\n"
EDITED = container_dns.with_server(ORIGINAL, "10.32.0.1", "mesh.internal")

# The test process may have idle threads, about which Python warns at fork().
pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("u"), 1) as site:
        host = site.host(1, *AUTO)
        host.address()
        yield host


@pytest.fixture
def file():
    """Yield a file of root's that all users can read."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        (path := Path(name, "resolv.conf")).write_text(ORIGINAL)
        path.chmod(0o644)
        yield path


@contextlib.contextmanager
def run_container(prefix, setup, id_map=""):
    """Run ``setup`` under the command ``prefix``, and yield the pid of the sleeping process."""
    script = f"echo; read _; {setup} && echo ready && exec sleep 100"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([*prefix, "sh", "-c", script], cwd="/", **pipes) as process:
        try:
            process.stdout.readline()
            for name in ("uid_map", "gid_map") if id_map else ():
                Path(f"/proc/{process.pid}/{name}").write_text(id_map)
            process.stdin.close()
            assert process.stdout.readline() == b"ready\n"
            yield process.pid
        finally:
            process.kill()


def bind(file):
    return f"mount --bind {file} /etc/resolv.conf"


def test_attach_warns_and_leaves_a_file_of_root_unchanged(host, file):
    with run_container(ROOTLESS, bind(file)) as pid:
        result = host.run_cli("attach", pid)
        assert (result.returncode, file.read_text()) == (0, ORIGINAL)
        assert str(USER) in result.stderr
        file.write_text(EDITED)
        assert host.run_cli("detach", pid).returncode == 0
        assert file.read_text() == EDITED


def test_attach_and_detach_edit_a_file_of_the_owner(host, file):
    os.chown(file, USER, USER)
    with run_container(ROOTLESS, bind(file)) as pid:
        assert host.run_cli("attach", pid).returncode == 0
        assert f"nameserver {host.address()}\n" in file.read_text()
        assert host.run_cli("detach", pid).returncode == 0
        assert file.read_text() == ORIGINAL


def test_cni_add_leaves_a_file_of_root_unchanged(host, file):
    config = {"cniVersion": "1.0.0", "name": "mesh", "type": "meshnet-cni", "api": str(host.api)}
    plugin = Path(sys.executable).with_name("meshnet-cni")
    with run_container(ROOTLESS, bind(file)) as pid:
        variables = f"CNI_COMMAND=ADD CNI_CONTAINERID=c CNI_IFNAME=e CNI_NETNS=/proc/{pid}/ns/net"
        result = host.namespace.run(
            "sh", "-c", f"echo '{json.dumps(config)}' | {variables} {plugin}"
        )
        assert json.loads(result.stdout)["dns"]["nameservers"]
        assert file.read_text() == ORIGINAL


def test_reset_restores_only_the_files_that_the_owner_may_write(tmp_path, file):
    (own := file.with_name("own")).write_text(ORIGINAL)
    os.chown(own, USER, USER)
    os.chown(file, USER, USER)
    with (
        Site(tmp_path, 1) as site,
        run_container(ROOTLESS, bind(file)) as one,
        run_container(ROOTLESS, bind(own)) as other,
    ):
        host = site.host(1, *AUTO)
        for pid in (one, other):
            assert host.run_cli("attach", pid).returncode == 0
        os.chown(file, 0, 0)
        edited = file.read_text()
        assert own.read_text() == edited != ORIGINAL
        assert host.run_cli("reset", "--force").returncode == 0
        assert (file.read_text(), own.read_text()) == (edited, ORIGINAL)


@pytest.mark.parametrize(
    "prefix",
    [
        (*ROOTLESS, "unshare", "--map-root-user", "--mount"),
        ("unshare", "--net", *AS_USER, "unshare", "--map-root-user", "--mount"),
    ],
    ids=["nested user namespace", "network namespace of root"],
)
def test_group_of_root_grants_no_access(file, prefix):
    file.chmod(0o664)
    with run_container(prefix, bind(file)) as pid, pytest.raises(ConfigError):
        container_dns.set_dns_server(Target.process(str(pid)), "10.32.0.1", "mesh.internal")
    assert file.read_text() == ORIGINAL


def test_missing_file_is_created_only_where_the_owner_may_create_it(file):
    file.unlink()
    with run_container(ROOTLESS, f"mount --bind {file.parent} /etc") as pid:
        target = Target.process(str(pid))
        with pytest.raises(ConfigError):
            container_dns.set_dns_server(target, "10.32.0.1", "mesh.internal")
        assert not file.exists()
        os.chown(file.parent, USER, USER)
        container_dns.set_dns_server(target, "10.32.0.1", "mesh.internal")
        assert (file.stat().st_uid, file.stat().st_gid) == (USER, USER)


@pytest.mark.parametrize(("uid", "text"), [(SUBORDINATE + 5, EDITED), (SUBORDINATE + 50, ORIGINAL)])
def test_only_mapped_subordinate_ids_belong_to_the_owner(file, uid, text):
    os.chown(file, uid, uid)
    prefix = (*AS_USER, "unshare", "--user", "--net", "--mount")
    with (
        run_container(prefix, bind(file), f"0 {USER} 1\n1 {SUBORDINATE} 10\n") as pid,
        contextlib.suppress(ConfigError),
    ):
        container_dns.set_dns_server(Target.process(str(pid)), "10.32.0.1", "mesh.internal")
    assert file.read_text() == text


def test_path_from_the_runtime_is_not_trusted_without_an_id_mapping(file):
    with run_container((*AS_USER, "unshare", "--user", "--net"), "true") as pid:
        target = Target("web", get_netns_path(pid), "web", resolv_conf=file, pid=pid)
        with pytest.raises(ConfigError):
            container_dns.set_dns_server(target, "10.32.0.1", "mesh.internal")
    assert file.read_text() == ORIGINAL


def test_stalled_access_times_out(monkeypatch):
    monkeypatch.setattr(userns, "_CHILD_TIMEOUT_S", 0.2)
    with run_container(ROOTLESS, "true") as pid, contextlib.ExitStack() as stack:
        process = os.open(f"/proc/{pid}", os.O_PATH)
        stack.callback(os.close, process)
        found = stack.enter_context(userns.open_unprivileged_userns(process))
        with pytest.raises(TimeoutError):
            userns.run_as_owner(found, lambda: time.sleep(100), process)


def test_lease_on_resolv_conf_does_not_block(file):
    previous = signal.signal(signal.SIGIO, signal.SIG_IGN)
    try:
        with file.open() as leased:
            fcntl.fcntl(leased, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            assert container_dns.find_edit_blocker(Target("web", file, "web", resolv_conf=file))
    finally:
        signal.signal(signal.SIGIO, previous)


def test_flock_on_the_namespace_file_blocks_neither_attach_nor_detach(host):
    prefix = ("unshare", "--net", *AS_USER)
    with run_container(prefix, "exec 3</proc/self/ns/net && flock 3") as pid:
        for command in ("attach", "detach"):
            assert host.run_cli(command, pid).returncode == 0


def test_namespace_lock_is_exclusive_private_and_times_out(monkeypatch, file):
    monkeypatch.setattr(netns, "LOCK_DIR", directory := file.with_name("run"))
    monkeypatch.setattr(netns, "LOCK_TIMEOUT_S", 0.1)
    with NetworkNamespace(netns.CURRENT_NETNS) as waiter:
        with NetworkNamespace(netns.CURRENT_NETNS) as holder:
            holder.lock()
            with pytest.raises(TimeoutError):
                waiter.lock()
            [lock] = directory.iterdir()
            assert subprocess.run([*AS_USER, "test", "-r", lock], check=False).returncode == 1
        waiter.lock()
    assert list(directory.iterdir()) == []


def test_root_of_a_user_namespace_locks_without_the_runtime_directory(monkeypatch, file):
    monkeypatch.setattr(netns, "LOCK_DIR", file.with_name("run"))
    monkeypatch.setattr(netns, "LOCK_TIMEOUT_S", 0.1)

    def lock_twice():
        path = netns.CURRENT_NETNS
        with NetworkNamespace(path) as holder, NetworkNamespace(path) as waiter:
            holder.lock()
            try:
                waiter.lock()
            except OSError as error:
                return errno.errorcode[error.errno]
        return "locked twice"

    with run_container(ROOTLESS, "true") as pid, Path(f"/proc/{pid}/ns/user").open() as handle:
        found = userns.UserNamespace(handle.fileno(), USER)
        assert userns.run_as_owner(found, lock_twice, handle.fileno()) == "ETIMEDOUT"
