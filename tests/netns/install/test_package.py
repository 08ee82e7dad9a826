"""The Debian package, pipx and uv on bare Debian hosts with systemd."""

import json
import shlex
import shutil
import subprocess
from functools import cache, partial
from types import SimpleNamespace

import pytest
import trustme

from meshnet.cli.lab.hosts import Underlay
from meshnet.version import __version__
from netns.fixtures import office
from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import parse_host_address, parse_join_commands
from netns.fixtures.debian import APT, DebianHost, require_root
from netns.fixtures.programs import SECRET
from netns.fixtures.standing import CONTINUES, Route, Standing
from netns.fixtures.tools import PingStream, wait_for_stable_addresses, wait_until
from support.checkout import LATER_VERSION, Checkout
from support.former_release import LAST_RELEASE, unpack_project
from support.interpreter import CHECK_HOST_FILES, install_user_python
from support.matrix import deep_only
from support.pages import section
from support.tree import ROOT

pytestmark = [deep_only, pytest.mark.timeout(1500)]

DEBIAN = 13
ARCHITECTURES = "amd64", "arm64"
GUIDE = (ROOT / "docs/guides/getting-started.md").read_text(encoding="utf-8")
PACKAGE_PYTHON, BUNDLE_PYTHON = "/usr/lib/meshnet/bin/python", "/opt/meshnet/bin/python"
POLICY = '[web]\nselect = "name=web"\naccept = [{ ports = [7000, "7000/udp"] }]'
NETWORK_STATE = "ip -brief link; ip rule; ip route show table all; nft list ruleset"
FIND_FILES = "find /etc /opt /run /usr /var/lib -iname '*meshnet*' ! -path '/run/systemd/*'"
DROP_INS = "/etc/systemd/system/meshnet.service.d"
PACKAGE_FILE = "/srv/meshnet_*.deb"
CNI_VERSION = "echo '{}' | CNI_COMMAND=VERSION /opt/cni/bin/meshnet-cni"
# Connects to its own TLS server, with the default certificate authorities.
VERIFY_SERVER = """
import asyncio, ssl
async def main():
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain("/srv/server.pem")
    server = await asyncio.start_server(lambda *_: None, "127.0.0.1", 0, ssl=context)
    await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=True)
asyncio.run(main())
"""


def read_native_architecture():
    return subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()


@pytest.fixture(scope="module")
def builds(tmp_path_factory):
    """The current and a later version: their checkouts, and functions that build their files."""
    directory = tmp_path_factory.mktemp("builds")
    native = read_native_architecture()

    def prepare(name):
        checkout = Checkout(directory / name)

        @cache
        def build(step="deb", architecture=native):
            """Return the package, or for the step `python` the wheel."""
            output = directory / f"{name}-{step}-{architecture}"
            pattern = "*.deb" if step == "deb" else "*.whl"
            checkout.build(output, step, ARCHITECTURES=architecture)
            return next(output.glob(pattern))

        return SimpleNamespace(checkout=checkout, build=build)

    current, later = prepare("current"), prepare("later")
    later.checkout.commit_later_version()
    return current, later


@pytest.fixture(scope="module")
def former(tmp_path_factory):
    """The package of the last release."""
    directory = tmp_path_factory.mktemp("former")
    checkout = Checkout(directory / "checkout")
    checkout.switch_to(LAST_RELEASE)
    built = checkout.build(directory / "dist", "deb", ARCHITECTURES=read_native_architecture())
    return next(built.glob("*.deb"))


@pytest.fixture(scope="module")
def image(builds, tmp_path_factory):
    """The directory of a closed host that has the package, and its file in /srv."""
    with Site(tmp_path_factory.mktemp("image"), 1) as site:
        host = boot(site, 1)
        host.apt_install(builds[0].build())
    return host.directory


@pytest.fixture
def packaged_host(site, image):
    return boot(site, 1, image)


def boot(site, number, *layers, release=DEBIAN):
    require_root(release)
    return site.bare_host(number, partial(DebianHost, release=release, layers=layers))


def read_commands(heading):
    """Return the lines of the first shell block in a section of the installation guide."""
    return section(GUIDE, heading).split("```sh\n")[1].split("\n```")[0].splitlines()


def read_network_state(host):
    wait_for_stable_addresses(host.network)  # A local route appears when DAD completes.
    return host.check_output(NETWORK_STATE)


def get_interpreter(host):
    return host.check_output(f"cat /proc/{host.get_property('MainPID')}/cmdline").split("\0")[0]


def get_identity(host):
    report = host.report()
    return report["name"], host.check_output("meshnet ipam lookup host")


def connect_containers(site, server_host, client_host):
    """Open standing connections between two new containers, directly and through a VIP."""
    server, client = site.box(), site.box()
    address = server_host.attach(server, "web")
    client_host.attach(client, "client")
    server_host.check_output(
        "meshnet service create app --port 7000 --port 7000/udp --select name=web"
    )
    server_host.check_output(f"echo '{POLICY}' | meshnet policy apply -")

    def find_vip():
        services = json.loads(client_host.check_output("meshnet service ls --json"))
        return services and services[0]["ready"] and services[0]["addresses"][0]

    targets = {"direct": address, "vip": wait_until(find_vip, 60, "the service", poll_s=0.5)}
    return Standing({name: Route(client, server, (to, 7000), 7000) for name, to in targets.items()})


def test_package_forms_a_mesh_on_debian_12_and_13_without_python(site, builds, image):
    older, newer = hosts = boot(site, 1, release=12), boot(site, 2, image)
    older.apt_install(builds[0].build())
    join, ping = parse_join_commands(older.read_screen("meshnet install"))
    newer.check_output(f"{join} && {ping}")
    for host in hosts:
        assert host.check_output("find /usr/bin /usr/lib -maxdepth 2 -name '*python*'") == ""
        host.check_output(f"meshnet cni install && {CNI_VERSION}")
        host.read_log()


def test_interpreter_uses_the_certificate_authorities_and_time_zones_of_the_host(packaged_host):
    host, authority = packaged_host, trustme.CA()
    server = authority.issue_cert("127.0.0.1")
    server.private_key_and_cert_chain_pem.write_to_path(host.locate("/srv/server.pem"))
    connect = f"{PACKAGE_PYTHON} -c {shlex.quote(VERIFY_SERVER)}"
    assert "CERTIFICATE_VERIFY_FAILED" in host.run(connect).stderr
    authority.cert_pem.write_to_path(host.locate("/usr/local/share/ca-certificates/test.crt"))
    host.check_output(f"update-ca-certificates && {connect}")
    host.apt_install("tzdata")
    host.check_output(f"{PACKAGE_PYTHON} -c {shlex.quote(CHECK_HOST_FILES)}")


def test_package_installs_upgrades_and_is_removed_and_purged(site, builds, image):
    current, later = builds
    one, other = [boot(site, number, image) for number in (1, 2)]
    assert one.run("command -v pip pip3 cc").stdout == ""
    assert one.run("systemctl is-enabled meshnet; systemctl is-active meshnet").stdout.split() == [
        "disabled",
        "inactive",
    ]
    one.check_output("systemctl start meshnet && ! systemctl is-active meshnet")
    assert one.run("ls -d /etc/meshnet /var/lib/meshnet").stdout == ""
    before = read_network_state(one)

    output = one.read_screen("meshnet install --docker")
    join, ping = parse_join_commands(output)
    other.check_output(f"{join} && {ping}")
    assert json.loads(one.check_output("meshnet install --json"))["changed"] == []
    assert one.run("ls -d /opt/meshnet /etc/systemd/system/meshnet.service").stdout == ""
    one.check_output("systemctl is-active meshnet-docker-standby")
    one.check_output(f"meshnet cni install && meshnet netavark install && {CNI_VERSION}")
    completion = "COMP_WORDS='meshnet unin' COMP_CWORD=1 _MESHNET_COMPLETE=bash_complete meshnet"
    assert one.check_output(completion) == "plain,uninstall\n"
    identity = get_identity(one)

    with connect_containers(site, one, other) as standing:
        one.apt_install(later.build())
        assert one.report()["version"] == LATER_VERSION
        standing.expect(lambda *_: {CONTINUES})
    assert get_identity(one) == identity
    assert one.check_output("dpkg --verify meshnet") == ""
    assert one.check_output("find /usr/lib/meshnet -name 'installer.*.pyc'")

    # An upgrade leaves a stopped node stopped, and the node starts at the next boot.
    other.check_output("systemctl stop meshnet")
    other.apt_install(later.build())
    assert other.get_property("ActiveState") == "inactive"
    assert "systemctl status" in other.run("meshnet status").stderr
    other.reboot()
    other.check_output(ping.replace("-c 3", "-c 1 -w 60"))

    one.read_log()
    one.check_output(f"{APT} remove meshnet")
    assert one.check_output(NETWORK_STATE) == before
    assert one.check_output("systemctl list-units --plain --no-legend 'meshnet*'") == ""
    kept = {path for path in one.check_output(FIND_FILES).split() if "/dpkg/" not in path}
    assert kept == {"/etc/meshnet", "/etc/meshnet/meshnet.toml", "/var/lib/meshnet"}
    one.apt_install(current.build())
    assert parse_host_address(one.check_output("meshnet install")) == parse_host_address(output)
    assert get_identity(one) == identity

    one.check_output(f"{APT} purge meshnet")
    assert one.check_output(NETWORK_STATE) == before
    assert one.check_output(FIND_FILES) == ""

    # `meshnet uninstall` leaves the package's own files.
    other.check_output(
        "meshnet cni install && meshnet uninstall --yes && test ! -e /opt/cni/bin/meshnet-cni"
    )
    assert other.check_output("dpkg --verify meshnet") == ""
    other.check_output(f"{APT} purge meshnet")
    assert other.check_output(FIND_FILES) == ""


def test_package_takes_over_from_an_installation_of_the_last_release(site, builds, image):
    one, other = boot(site, 1), boot(site, 2, image)
    unpack_project(LAST_RELEASE, one.locate("/srv/former"))
    one.apt_install("python3-venv", "iproute2", "iputils-ping", "nftables")
    one.download("cd /srv/former && python3 -m venv .venv && .venv/bin/pip install -e .")
    former = "/srv/former/.venv/bin/meshnet"
    output = one.check_output(f"{former} install --docker")
    one.check_output("meshnet cni install")
    other.check_output(parse_join_commands(output)[0].replace(former, "meshnet"))
    identity, unit = get_identity(one), "/etc/systemd/system/meshnet.service"

    def check(interpreter):
        assert (get_interpreter(one), get_identity(one)) == (interpreter, identity)
        wants = "/etc/systemd/system/multi-user.target.wants"
        one.check_output(f"test -e {wants}/meshnet.service && {CNI_VERSION}")
        standing.expect(lambda *_: {CONTINUES})

    with connect_containers(site, one, other) as standing:
        one.check_output(f"cp -a {unit} /opt/meshnet /srv")
        pid = one.get_property("MainPID")
        assert "/usr/bin/meshnet install" in one.apt_install(builds[0].build())
        assert one.get_property("MainPID") == pid
        move = read_commands("Move an existing installation to the package")[-1]
        one.check_output(move)
        check(PACKAGE_PYTHON)
        assert one.get_property("FragmentPath").endswith("/lib/systemd/system/meshnet.service")
        assert json.loads(one.check_output("meshnet install --json"))["changed"] == []

        # An edited unit stays, and runs the package through the symlink.
        one.check_output("rm /opt/meshnet && mv /srv/meshnet /opt")
        one.check_output(f"echo '# edited' | cat /srv/meshnet.service - > {unit}")
        one.check_output("systemctl daemon-reload && systemctl restart meshnet")
        one.check_output(f"{move} && test -L /opt/meshnet")
        one.check_output("systemctl cat meshnet | grep '# edited'")
        check(BUNDLE_PYTHON)
    one.read_log()
    one.check_output(f"{APT} purge meshnet")
    assert one.check_output(FIND_FILES) == ""


def test_upgrade_and_rollback_of_a_package_reset_no_connection(site, builds, former):
    one, other = hosts = [boot(site, number) for number in (1, 2)]
    for host in hosts:
        host.apt_install(former)
    other.check_output(parse_join_commands(one.check_output("meshnet install"))[0])
    former_version = one.report()["version"]
    one.check_output("meshnet cni install")
    identity = get_identity(one)

    def replace_package(package, version):
        assert "unable to delete" not in one.apt_install(package)
        assert one.report()["version"] == version
        standing.expect(lambda *_: {CONTINUES})
        assert get_identity(one) == identity
        assert one.check_output("dpkg --verify meshnet") == ""
        one.check_output(CNI_VERSION)

    with connect_containers(site, one, other) as standing:
        # A node imports its container monitor when it is first watched. This watches the node of
        # 0.5 after dpkg has deleted its modules.
        watch = "[Service]\nExecStop=sh -c 'meshnet flows && touch /run/watched'"
        one.check_output(f'mkdir {DROP_INS} && echo "{watch}" > {DROP_INS}/watch.conf')
        one.check_output("systemctl daemon-reload")
        replace_package(builds[1].build(), LATER_VERSION)
        one.check_output(f"rm /run/watched {DROP_INS}/watch.conf && systemctl daemon-reload")
        assert len(one.check_output("ls -d /usr/lib/meshnet/lib/python*").split()) == 1
        one.check_output("test ! -e /usr/lib/meshnet/former")
        replace_package(former, former_version)
    assert "Failed with result" not in one.read_log()


def test_mesh_without_a_password_survives_an_upgrade_and_a_rollback(site, builds, former):
    running, stopped = hosts = boot(site, 1, release=12), boot(site, 2)
    package, settings = builds[1].build(), "/etc/meshnet/meshnet.toml"
    for number, host in enumerate(hosts, 1):
        host.apt_install(former)
        text = f'address = "10.32.0.{number}/24"\npeers = "{Underlay.ipv4(3 - number)}"'
        host.check_output(f"mkdir /etc/meshnet && echo '{text}' > {settings}")
        host.check_output("systemctl enable --now meshnet")
    original = running.check_output(f"cat {settings}")

    def check(version):
        running.check_output("ping -c 1 -w 60 10.32.0.2")
        assert (running.report()["version"], running.report()["open"]) == (version, True)

    check(former_version := running.report()["version"])
    stopped.check_output("systemctl stop meshnet")
    for host in hosts:
        host.apt_install(package)
    stopped.check_output("systemctl start meshnet")
    check(LATER_VERSION)

    running.apt_install(former)
    check(former_version)
    assert running.check_output(f"cat {settings}") == original

    # After 0.5, settings without a secret are a mistake, which an upgrade must not make permanent.
    stopped.check_output(f"sed -i /^open/d {settings}")
    stopped.check_output(f"dpkg --install /srv/{package.name}")
    assert stopped.get_property("ExecMainStatus") == "2"
    stopped.check_output("dpkg --purge meshnet </dev/null")
    assert stopped.check_output(FIND_FILES) == ""


def test_upgrade_of_a_gateway_with_a_standby_resets_no_connection(site, builds, packaged_host):
    lan, package = office.Lan(site), builds[1].build()
    lan.connect(site.underlay.hosts[0], 1)
    options = f"--nickname host-1 --password-file /root/password {' '.join(office.FORWARD)}"
    packaged_host.check_output(f"umask 077; echo {SECRET[1]} >/root/password")
    packaged_host.check_output(f"meshnet install {options}")
    office.start_gateway(site, lan, 2)
    client = office.start_host(site, 3, *office.ACCEPT)
    office.add_routes(client, 1, 2, prefixes=[office.PREFIXES[4]])
    office.wait_for_gateway(client.namespace, 1, [4])
    with (
        office.open_stream(client.namespace) as stream,
        PingStream(client.namespace, office.SERVER[4]) as ping,
    ):
        packaged_host.apt_install(package)
        assert packaged_host.report()["version"] == LATER_VERSION
        office.assert_echo(stream)
        print(f"the upgrade paused the route for {ping.longest_gap_s():.1f} s")
    office.wait_for_gateway(client.namespace, 1, [4])


def test_package_upgrades_and_removes_a_node_without_systemd(builds, packaged_host):
    host, later = packaged_host, builds[1]
    host.check_output("mv /run/systemd/system /run/systemd/hidden")  # sd_booted(3)
    before = read_network_state(host)
    host.check_output("meshnet install && test -e /run/meshnet.pid")
    host.apt_install(later.build())
    assert host.report()["version"] == LATER_VERSION
    host.check_output(f"{APT} purge meshnet")
    assert (host.check_output(NETWORK_STATE), host.check_output(FIND_FILES)) == (before, "")


def test_clone_in_opt_is_not_mistaken_for_an_installation(packaged_host):
    host = packaged_host
    host.check_output("mkdir -p /opt/meshnet/meshnet && meshnet install")
    pid = host.get_property("MainPID")
    host.check_output(f"dpkg --install {PACKAGE_FILE}")
    assert host.get_property("MainPID") not in (pid, "0")
    host.check_output("dpkg --purge meshnet")
    assert host.get_property("MainPID") == "0"
    assert host.check_output(FIND_FILES).split() == ["/opt/meshnet", "/opt/meshnet/meshnet"]


def test_upgrade_restarts_a_node_that_is_still_starting(packaged_host):
    host = packaged_host
    delay = "[Service]\nTimeoutStartSec=600\nExecStartPost=sh -c 'test -e /run/go || sleep 600'"
    host.check_output(f'mkdir {DROP_INS} && echo "{delay}" > {DROP_INS}/delay.conf')
    host.check_output("touch /run/go && meshnet install")
    host.check_output("rm /run/go && systemctl restart --no-block meshnet")
    wait_until(lambda: host.get_property("SubState") == "start-post", 120, "the start", poll_s=0.5)
    pid = host.get_property("MainPID")
    host.check_output(f"dpkg --unpack {PACKAGE_FILE} && touch /run/go && dpkg --configure meshnet")
    assert host.get_property("MainPID") not in (pid, "0")


def test_removal_runs_the_packaged_command_whatever_is_in_the_path(packaged_host):
    host = packaged_host
    before = read_network_state(host)
    host.check_output("meshnet install && ln -s /bin/true /usr/local/bin/meshnet")
    host.check_output("dpkg --remove meshnet")
    assert (host.get_property("MainPID"), host.check_output(NETWORK_STATE)) == ("0", before)


def test_purge_empties_a_state_directory_that_is_a_mount_point(packaged_host):
    host = packaged_host
    host.check_output("mkdir /var/lib/meshnet && mount -t tmpfs state /var/lib/meshnet")
    host.check_output("meshnet install && dpkg --purge meshnet")
    assert host.check_output(f"{FIND_FILES}; ls -A /var/lib/meshnet") == "/var/lib/meshnet\n"


def test_purge_fails_if_it_cannot_delete_the_state(packaged_host):
    host = packaged_host
    host.check_output("meshnet install && dpkg --remove meshnet")
    host.check_output("mount --bind -o ro /var/lib/meshnet /var/lib/meshnet")
    assert host.run("dpkg --purge meshnet").returncode == 1


def test_package_can_be_purged_after_its_program_was_deleted(packaged_host):
    packaged_host.check_output("meshnet install && rm -rf /usr/lib/meshnet && dpkg --purge meshnet")
    assert packaged_host.get_property("MainPID") == "0"
    assert packaged_host.check_output(FIND_FILES) == ""


def test_lintian_reports_no_error_or_warning(site, builds):
    host = boot(site, 1)
    host.apt_install("--no-install-recommends", "lintian")
    for architecture in ARCHITECTURES:
        shutil.copy(builds[0].build("deb", architecture), host.locate("/srv"))
    host.check_output("lintian --fail-on error,warning /srv/*.deb")


@pytest.mark.parametrize(("tool", "first"), [("pipx", "wheel"), ("uv", "git")])
def test_python_tool_installs_and_upgrades_a_node(site, builds, tool, first):
    host = boot(site, 1)
    host.apt_install("--no-install-recommends", "git", "pipx", "iproute2", "nftables")
    install_user_python(host.locate("/"), "/root/python")
    if tool == "uv":
        host.download("PIPX_BIN_DIR=/usr/local/bin pipx install uv")
    lines = read_commands("Install with pipx or uv")
    [fetch] = [line.partition("#")[0] for line in lines if line.startswith(tool)]

    def provide(build, source):
        if source == "wheel":
            return (
                f"/srv/{shutil.copy(build.build('python'), host.locate('/srv')).rpartition('/')[2]}"
            )
        shutil.copytree(build.checkout.directory / ".git", host.locate("/srv/meshnet.git"))
        return "git+file://localhost/srv/meshnet.git"

    host.download(fetch.replace("SOURCE", provide(builds[0], first)))
    join, _ = parse_join_commands(host.read_screen(lines[-1]))
    assert "| /root/.local/bin/meshnet install" in join
    assert host.check_output("meshnet join-command").strip() == join
    assert "another build" not in host.check_output("meshnet install")
    identity = get_identity(host)

    host.download(
        fetch.replace("SOURCE", provide(builds[1], "git" if first == "wheel" else "wheel"))
    )
    assert "/root/.local/bin/meshnet install" in host.check_output("meshnet install --quiet")
    assert host.report()["version"] == __version__
    host.check_output(lines[-1])
    assert (host.report()["version"], get_identity(host)) == (LATER_VERSION, identity)
    # The node does not depend on the tool's environment, or on its Python.
    host.check_output("rm -rf /root/.local /root/.cache /root/python && systemctl restart meshnet")
    host.check_output("meshnet install --quiet && meshnet uninstall && test ! -e /opt/meshnet")
