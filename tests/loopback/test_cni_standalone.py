"""Installing, upgrading and removing the CNI plugin that brings its own interpreter."""

import errno
import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshnet.errors import ConfigError
from meshnet.features.cni import interpreter, reconciler, standalone
from meshnet.features.cni.conflist import build_conflist
from meshnet.features.kubernetes.host import find_conflicts, find_plugin_troubles


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    """Write one real copy, from which the tests link theirs."""
    path = tmp_path_factory.mktemp("t") / "copy"
    interpreter.write_copy(path, path, ["meshnet.features.cni.plugin"])
    return path


@pytest.fixture
def host(tmp_path_factory, template, monkeypatch):
    def link_copy(directory, final, _preloaded):
        shutil.copytree(template, directory, copy_function=os.link)
        start = directory / "lib:" / "start"
        text = start.read_text().replace(str(template), str(final))
        start.unlink()
        start.write_text(text)
        start.chmod(0o755)

    def install(release):
        monkeypatch.setattr(interpreter, "compute_copy_id", lambda: release)
        return standalone.install(root / "bin", root / "conf", api=root / "api")

    root = tmp_path_factory.mktemp("h")
    monkeypatch.setattr(interpreter, "write_copy", link_copy)
    return SimpleNamespace(
        bin=root / "bin",
        conf=root / "conf",
        install=install,
        uninstall=lambda: standalone.uninstall(root / "bin", root / "conf", api=root / "api"),
        list_copies=lambda: {path.name for path in (root / "bin/.meshnet").iterdir()},
    )


def start_plugin(host):
    return subprocess.Popen(
        [host.bin / "meshnet-cni"],
        env={"CNI_COMMAND": "VERSION"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )


def assert_plugin_works(host):
    assert "1.1.0" in json.loads(start_plugin(host).communicate()[0])["supportedVersions"]


@pytest.mark.slow
def test_concurrent_installers_write_once_and_a_later_one_replaces_no_file(host):
    with ThreadPoolExecutor(2) as pool:
        assert sorted(pool.map(host.install, "aa")) == [False, True]
    files = [*host.bin.glob("[!.]*"), *host.conf.iterdir()]
    inodes = [path.stat().st_ino for path in files]
    assert not host.install("a")
    assert [path.stat().st_ino for path in files] == inodes
    assert {path.name for path in files} == {"meshnet-cni", "loopback", "10-meshnet.conflist"}
    assert_plugin_works(host)


@pytest.mark.slow
def test_old_copies_are_removed_except_the_previous_and_that_of_a_running_plugin(host):
    host.install("a")
    with start_plugin(host) as running:
        # More than a pipe holds, so the write returns only once the plugin is reading.
        running.stdin.write(b" " * 2**20)
        for release in "bc":
            host.install(release)
        assert host.list_copies() == set("abc")
        assert json.loads(running.communicate(b"{}")[0])["supportedVersions"]
    for release in "cb":  # A restart, and then a rollback.
        host.install(release)
        assert host.list_copies() == set("bc")
    assert_plugin_works(host)


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["full disk", "broken copy"])
def test_failed_upgrade_leaves_the_installed_plugin_alone(host, monkeypatch, failure):
    def write_partially(directory, _final, _preloaded):
        directory.mkdir()
        if failure == "full disk":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    host.install("a")
    monkeypatch.setattr(interpreter, "write_copy", write_partially)
    with pytest.raises(ConfigError):
        host.install("b")
    assert host.list_copies() == {"a"}
    assert_plugin_works(host)


def test_remains_of_a_crashed_installer_are_removed(host):
    (host.bin / ".meshnet/incomplete/lib").mkdir(parents=True)
    (host.bin / "meshnet-cni.new").write_text("#!")
    host.install("a")
    assert host.list_copies() == {"a"}
    assert host.uninstall()
    assert [*host.bin.iterdir(), *host.conf.iterdir(), *host.uninstall()] == []


def test_upgrade_keeps_the_plugins_that_others_have_chained(host):
    host.install("a")
    path = host.conf / "10-meshnet.conflist"
    ours = json.loads(path.read_text())
    chained = ours | {"cniVersions": ["1.0.0"], "plugins": [*ours["plugins"], {"type": "istio"}]}
    path.write_text(json.dumps(chained))
    assert not host.install("a")
    path.write_text(json.dumps(chained).replace('"ips": true', '"ips": false'))
    assert host.install("a")
    assert json.loads(path.read_text()) == chained
    # `meshnet cni install` chains portmap, which the add-on does not need.
    plain = json.dumps(build_conflist("mesh", {}, ["1.0.0"]))
    for text in (plain, "", "[]", '{"plugins": []}', '{"plugins": "ab"}', '{"plugins": [{}, {}]}'):
        path.write_text(text)
        host.install("a")
        assert json.loads(path.read_text()) == ours


def write_plugin(host, name, versions):
    answer = json.dumps({"supportedVersions": versions.split()})
    (host.bin / name).write_text(f"#!/bin/sh\necho '{answer}'\n" if versions else "#!/missing\n")
    (host.bin / name).chmod(0o755)


def chain_plugin(host, plugin, position=1):
    path = host.conf / "10-meshnet.conflist"
    conflist = json.loads(path.read_text())
    conflist["plugins"].insert(position, plugin)
    path.write_text(json.dumps(conflist))
    return path


@pytest.fixture
def plugin(host, monkeypatch):
    """The reconciler of a ready pod."""
    for name in ("QUIET_PERIOD_S", "RETRY_DELAY_S"):
        monkeypatch.setattr(reconciler, name, 0.0)
    host.install("a")
    root = host.bin.parent
    host.list_troubles = lambda: [each.id for each in find_plugin_troubles(root)]
    (plugin := reconciler.PluginReconciler(host.bin, host.conf, root / "api", root)).install()
    return plugin


@pytest.mark.parametrize(
    ("supported", "position", "expected"),
    [
        ("0.4.0 1.0.0", 1, "1.0.0"),
        ("0.4.0 1.0.0", 0, "1.0.0"),
        ("1.0.0 1.1.0", 1, "1.1.0"),
        ("0.3.0 0.3.1", 1, "0.3.1"),
        ("", 1, "1.0.0"),
    ],
)
def test_runtime_selects_a_version_that_a_chained_plugin_supports(
    host, plugin, supported, position, expected
):
    write_plugin(host, "mesh-proxy", supported)
    path = chain_plugin(host, {"type": "mesh-proxy"}, position)
    plugin.repair()
    conflist = json.loads(path.read_text())
    # libcni selects the highest version of both keys.
    assert max(conflist["cniVersion"], *conflist["cniVersions"], "") == expected
    assert conflist["plugins"][position] == {"type": "mesh-proxy"}
    assert not host.install("a"), "a restart must change nothing"
    assert host.list_troubles() == []


def test_a_killed_installer_is_a_trouble_and_does_not_end_the_launcher(host, plugin):
    def kill(_installer):
        raise ChildProcessError("status -9")

    root = host.bin.parent
    reconciler.PluginReconciler(host.bin, host.conf, root / "api", root, kill).repair()
    assert host.list_troubles() == ["kubernetes-cni-broken"]


def test_only_one_plugin_of_the_chain_limits_the_bandwidth(host, plugin):
    def list_shapers():
        plugins = json.loads((host.conf / "10-meshnet.conflist").read_text())["plugins"]
        return [each["type"] for each in plugins if each["capabilities"].get("bandwidth")]

    assert list_shapers() == ["meshnet-cni"]
    chain_plugin(host, {"type": "bandwidth", "capabilities": {"bandwidth": True}})
    plugin.repair()
    assert list_shapers() == ["bandwidth"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [
        "rm conf/*",
        "echo { > conf/10-meshnet.conflist",
        "rm bin/*",
        "chmod -x bin/meshnet-cni",
        "rm -r bin/.meshnet",
        "rm bin/.meshnet/a/python",
    ],
)
def test_damaged_files_are_repaired(host, plugin, damage):
    files = {path: path.read_bytes() for path in (*host.bin.glob("[!.]*"), *host.conf.iterdir())}
    subprocess.run(["sh", "-c", damage], cwd=host.bin.parent, check=True)
    for _ in range(2):
        plugin.repair()
    assert {path: path.read_bytes() for path in files} == files
    assert_plugin_works(host)
    assert host.list_troubles() == []


def test_file_that_another_installer_is_writing_is_left_alone(host, plugin, monkeypatch):
    path = chain_plugin(host, {"type": "mesh-proxy"})
    complete = path.read_text()
    path.write_text("")
    monkeypatch.setattr(reconciler.time, "sleep", lambda _: path.write_text(complete))
    plugin.repair()
    assert path.read_text() == complete


def test_file_that_is_deleted_again_after_its_repair_is_restored_again(host, plugin):
    for _ in range(3):
        (host.conf / "10-meshnet.conflist").unlink()
        plugin.repair()
        assert (host.conf / "10-meshnet.conflist").exists()


def test_unchanged_files_cause_no_installation(plugin, monkeypatch):
    monkeypatch.delattr(standalone, "install")
    plugin.repair()


@pytest.mark.slow
def test_what_cannot_be_repaired_is_a_trouble_until_it_ends(host, plugin):
    def check(expected):
        plugin.repair()
        assert host.list_troubles() == expected

    path = chain_plugin(host, {"type": "mesh-proxy"})
    check(["kubernetes-cni-broken"])
    write_plugin(host, "mesh-proxy", "1.0.0")
    check([])
    (multus := host.conf / "00-multus.conf").write_text('{"type":"multus","clusterNetwork":"mesh"}')
    check(["kubernetes-cni-broken"])
    multus.unlink()
    check([])
    path.unlink()
    path.mkdir()
    check(["kubernetes-cni-broken"])
    path.rmdir()
    check([])
    assert path.is_file()


def test_loopback_plugin_of_the_host_is_neither_replaced_nor_removed(host):
    host.bin.mkdir()
    (host.bin / "loopback").write_bytes(b"\x7fELF")
    host.install("a")
    host.uninstall()
    assert [path.read_bytes() for path in host.bin.iterdir()] == [b"\x7fELF"]


@pytest.mark.parametrize("name", ["a b", "a:b", "$LIB", "x" * 96])
def test_directory_that_a_shebang_cannot_name_is_refused(tmp_path, name):
    with pytest.raises(ConfigError):
        standalone.install(tmp_path / name, tmp_path / "conf")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_copy_can_import_every_module_that_the_plugin_might(template, tmp_path):
    """This includes modules that no test makes the plugin import."""
    package = Path(standalone.__file__).parent
    ours = [f"meshnet.features.cni.{path.stem}" for path in package.glob("[!_c]*.py")]
    names = [*ours, "meshnet.containers.container_dns", "encodings.idna", "traceback"]
    script = tmp_path / "script"
    script.write_text(
        f"{interpreter.build_shebang(template)}\nimport sys\nsys.dont_write_bytecode = True\n"
        f"import {', '.join(names)}\n"
        "print(*(getattr(module, '__file__', '') for module in sys.modules.values()))\n"
        "print(*(line.split()[-1] for line in open('/proc/self/maps') if '.so' in line))\n"
    )
    script.chmod(0o755)
    hostile = {"PYTHONPATH": str(Path(sys.prefix, "lib")), "PYTHONHOME": "/nonexistent"}
    files = subprocess.check_output([script], env=hostile, text=True).split()
    assert [each for each in files if not each.startswith(str(template))] == [str(script)]


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"05-cilium.conflist": "{}", "10-flannel.conf": "{}"}, {"kubernetes-cni-shadowed"}),
        ({"10-weave.conflist": "{}"}, {"kubernetes-weave-leftovers"}),
        ({"00-multus.conf": '{"delegates": [{"type": "meshnet-cni"}]}'}, set()),
        ({"00-multus.conf": '{"clusterNetwork": "mesh"}'}, set()),
        ({"00-notes.txt": "", "87-podman.conflist": "{}"}, set()),
    ],
)
def test_conflicting_configuration_is_reported_with_a_working_command(tmp_path, files, expected):
    conf_dir = tmp_path / "net d"
    conf_dir.mkdir()
    for name, text in {**files, "10-meshnet.conflist": "{}"}.items():
        (conf_dir / name).write_text(text)
    troubles = find_conflicts(conf_dir)
    assert {trouble.id for trouble in troubles} == expected
    for trouble in troubles:
        subprocess.run(["sh", "-c", trouble.command], check=True)
    assert find_conflicts(conf_dir) == []
    assert (conf_dir / "10-meshnet.conflist").exists()
