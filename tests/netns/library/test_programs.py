"""`meshnet.join` and `meshnet run`, for a user other than root, beside real nodes."""

import contextlib
import os
import pty
import re
import select
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.node.host.overlay_mtu import read_mtu_record
from netns.fixtures import programs
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.policies import attach_labelled, post_policy
from netns.fixtures.programs import (
    HIDE_NFT,
    RUN,
    SECRET,
    SERVE,
    TIMEOUT_S,
    USER,
    build_program,
    read_output,
    read_words,
    run_as_user,
    run_nginx,
    skip_unless_user_can_run,
    start_as_user,
)
from netns.fixtures.services import Backend, query_tcp
from netns.fixtures.tools import (
    MESHNET,
    PASSWORD,
    get_error_line,
    tcp_connection,
    tcp_listener,
    udp_socket,
    wait_until,
)
from support.examples import EXAMPLES
from support.matrix import deep_only
from support.prerequisites import require


@pytest.fixture(scope="module", autouse=True)
def _user():
    skip_unless_user_can_run()


class World:
    """Two nodes, a container with the service ``echo`` on the second, and a host without a node."""

    def __init__(self, site):
        self.site, self.laptop = site, site.underlay.hosts[2]
        self.one, self.two = site.pair(*SECRET)
        self.box = attach_labelled(self.two, site.box(), name="box", tier="back")
        site.enter_context(Backend(self.box, "box"))
        self.create_service(
            "echo --port 80:8080 --port 80:8080/udp --select name=box --publish 81:80"
        )

    def create_service(self, options):
        result = self.two.run_cli("service", "create", *options.split())
        assert result.returncode == 0, result.stderr
        return result

    @contextlib.contextmanager
    def applied(self, policy):
        try:
            yield post_policy(self.one, policy)
        finally:
            post_policy(self.one, "")

    def list_traces(self):
        """Return what the nodes know of any peer other than themselves."""
        nodes, found = {"host-1", "host-2"}, []
        for host in (self.one, self.two):
            report = host.report()
            names = {row["name"] for row in report["peers"] if row["nickname"] in nodes}
            found += [row for row in report["peers"] if row["name"] not in names]
            found += [
                row for row in host.call_api("GET", "endpoints") if row["peer"] not in {"", *names}
            ]
            found += [*report["ipam"]["owners"].keys() - names, *host.troubles()]
        return found

    def wait_clean(self):
        with contextlib.suppress(AssertionError, TimeoutError):
            wait_until(lambda: not self.list_traces(), TIMEOUT_S, "no trace of a program")
        assert self.list_traces() == []


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("p")) as site:
        yield World(site)


def is_refused(client, address, port):
    """Return True if a TCP connection gets no response within a second."""
    try:
        tcp_connection(client, address, port, 1).close()
    except TimeoutError:
        return True
    return False


def find_peer_process(program):
    children = Path(f"/proc/{program.pid}/task/{program.pid}/children").read_text()
    return int(children)


def is_running(pid):
    with contextlib.suppress(OSError):
        return " Z " not in Path(f"/proc/{pid}/stat").read_text()
    return False


def test_http_clients_call_nginx_by_its_service_and_a_container_calls_uvicorn(world, scratch):
    body = """
        async with open_aiohttp_session(net) as session, open_httpx_client(net) as client:
            print(*net.addresses, await (await session.get("http://web/")).text(), flush=True)
            [vip] = await net.resolve("web.mesh.internal", socket.AF_INET6)
            print(await (await session.get(f"http://[{vip}]/")).text(), flush=True)
            print((await client.get("http://web/")).text, flush=True)

        async def app(scope, receive, send):
            if scope["type"] == "http":
                await send({"type": "http.response.start", "status": 200})
                await send({"type": "http.response.body", "body": b"uvicorn"})

        await serve_asgi(net, app)
    """
    web = attach_labelled(world.two, world.site.box(), name="nginx")
    world.create_service("web --port 80:8080 --select name=nginx")
    program = build_program(body, "api", recipes=True)
    with run_nginx(web, scratch), start_as_user(world.laptop, *program) as process:
        ipv4, ipv6, *response = read_words(process)
        assert response == ["nginx", ipv4]
        assert [read_words(process), read_words(process)] == [["nginx", ipv6], ["nginx", ipv4]]
        assert Path(f"/proc/{process.pid}").stat().st_uid == USER
        dig = "dig", "+short", f"@{world.two.address()}", "api.mesh.internal"
        wait_until(lambda: web.run(*dig).stdout.split() == [ipv4], TIMEOUT_S, "the program's name")
        for host in (ipv4, f"[{ipv6}]"):
            curl = "curl", "-s", "--noproxy", "*", "--retry", "9", "--retry-connrefused"
            assert web.run(*curl, f"http://{host}/").stdout == "uvicorn"


def test_tcp_and_udp_work_in_both_families_while_the_event_loop_is_blocked(world):
    body = f"""
        print(*net.addresses)
        for host, port in ("box", 8080), ("echo", 80):
            for family in socket.AF_INET, socket.AF_INET6:
                for kind in socket.SOCK_STREAM, socket.SOCK_DGRAM:
                    with await net.connect(host, port, family=family, type=kind) as sock:
                        sock.settimeout({TIMEOUT_S})
                        sock.send(b"?")
                        print(sock.recv(99).split()[1].decode())
        print((await query_udp6(net, "echo", 80, b"?")).split()[1].decode())
        reader, writer = await net.open_connection("{world.one.address()}", 81)  # It is published.
        writer.write(b"?")
        print((await reader.readline()).split()[0].decode())
        for host, port in ("missing", 80), ("no name", 80), ("box", 1), ("203.0.113.1", 80):
            try:
                await net.open_connection(host, port)
            except OSError as error:
                print(type(error).__name__)
    """
    ipv4, ipv6, *words = read_output(world.laptop, *build_program(body, recipes=True))
    errors = ["gaierror", "gaierror", "ConnectionRefusedError", "OSError"]
    assert words == [*[ipv4, ipv4, ipv6, ipv6] * 2, ipv6, "box", *errors]


@deep_only
def test_asyncpg_and_psql_reach_postgres_by_name(world):
    if not (found := sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))):
        pytest.skip("not on this machine: PostgreSQL")
    programs, db = found[-1].parent, attach_labelled(world.two, world.site.box(), name="db")
    query, dsn = "select host(inet_server_addr())", "postgresql://test@db/postgres"
    body = f"""
        connection = await connect_postgres(net, "{dsn}")
        print(await connection.fetchval("{query}"))
        await connection.close()
    """
    with tempfile.TemporaryDirectory() as data:
        os.chown(data, 65534, 65534)
        nobody = "setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "--pdeathsig=QUIT"
        assert not db.run(*nobody, f"{programs}/initdb", "-N", "-Utest", data).returncode
        Path(data, "pg_hba.conf").write_text("host all all all trust")
        with db.start(*nobody, f"{programs}/postgres", "-D", data, "-h*", "-k", data) as server:
            try:
                is_ready = f"{programs}/pg_isready", "-Utest", "-h127.0.0.1"
                wait_until(lambda: not db.run(*is_ready).returncode, TIMEOUT_S, "PostgreSQL")
                assert read_output(world.laptop, *build_program(body, recipes=True)) == [db.address]
                psql = f"{programs}/psql", "-Atc", query, dsn
                [address] = read_output(world.laptop, *RUN, "--", *psql)
                assert address in [each.partition("/")[0] for each in db.addresses]
            finally:
                server.send_signal(signal.SIGQUIT)


def test_a_service_checks_and_balances_to_a_program(world):
    with start_as_user(world.laptop, *build_program(SERVE, "app", labels={"a": "b"})) as process:
        address, _ = read_words(process)
        assert query_tcp(world.box, address, 81).name == "app"  # A service publishes this port.
        assert not world.create_service("apps --port 90:80 --select a=b --check tcp").stderr

        def find_vip():
            [row] = (
                r for r in world.two.call_api("GET", "services")["services"] if r["name"] == "apps"
            )
            return row["ready"] and row["addresses"][0]

        vip = wait_until(find_vip, TIMEOUT_S, "a ready backend")
        probe = "bash", "-c", f":</dev/tcp/{vip}/90"
        wait_until(lambda: not world.box.run(*probe).returncode, TIMEOUT_S, "the VIP accepts")
        assert query_tcp(world.box, vip, 90) == ("app", world.box.address)
        assert not world.two.run_cli("service", "rm", "apps").returncode


def test_a_policy_selects_a_running_program_as_a_server(world):
    policy = '[app]\nselect = "role=app"\naccept = [{ from = "tier=back", ports = [80] }]'
    with start_as_user(
        world.laptop, *build_program(SERVE, "app", labels={"role": "app"})
    ) as process:
        ipv4, ipv6 = read_words(process)
        tcp_connection(world.one.namespace, ipv4, 80, TIMEOUT_S).close()
        with world.applied(policy) as report:
            assert {row["host"]: row["state"] for row in report["hosts"]}["app"] == "in-force"
            assert query_tcp(world.box, ipv4).name == "app"
            assert is_refused(world.box, ipv6, 81)
            assert is_refused(world.one.namespace, ipv4, 80)
            assert world.one.run_cli("policy", "test", "box", "app", 80).returncode == 0
            assert world.one.run_cli("policy", "test", "box", "app", 81).returncode == 3
            assert "box" in world.one.run_cli("policy", "refused", "--host", "app").stdout
        assert query_tcp(world.box, ipv4, 81).name == "app"


def test_a_program_reports_the_connections_that_a_policy_would_cut(world):
    policy = '[app]\nselect = "name=app"\naccept = []'
    with start_as_user(world.laptop, *build_program(SERVE, "app")) as process:
        ipv4, _ = read_words(process)
        with tcp_connection(world.box, ipv4, 80, TIMEOUT_S):
            report = world.one.call_api("POST", "policy/apply", content=policy, dry_run=True)
    cuts = [(cut["source_name"], cut["destination_name"], cut["port"]) for cut in report["cuts"]]
    assert (cuts, report["unchecked_hosts"]) == ([("box", "app", 80)], [])


def test_policies_select_a_new_program_as_a_client(world):
    policy = """
        [box]
        select = "name=box"
        accept = [{ from = "role=client" }]
        [job]
        select = "name=job"
        connect = [{ ports = [8080] }]
    """
    probe = "timeout {} bash -c :\\</dev/tcp/box/{} 2>&-; echo $?;".format
    with world.applied(policy):
        client = "--name", "job", "--label", "role=client"
        script = probe(TIMEOUT_S, 8080) + probe(1, 1)
        assert read_output(world.laptop, *RUN, *client, "sh", "-c", script) == ["0", "124"]
        assert read_output(world.laptop, *RUN, "sh", "-c", probe(1, 8080)) == ["124"]


def build_policies(count):
    """Return policies that select the program "big". Each admits the container to one port."""
    policy = '[p{0}]\nselect = "name=big"\naccept = [{{ from = "tier=back", ports = [{0}] }}]\n'
    return "".join(policy.format(port) for port in range(81, 81 + count))


def flush_ruleset(program):
    """Delete a `meshnet run` command's nftables tables, and return a function that lists them."""
    nft = "nsenter", f"--net=/proc/{program.pid}/ns/net", "nft"
    subprocess.run([*nft, "flush ruleset"], check=True)
    return lambda: subprocess.check_output([*nft, "list tables"], text=True)


def test_a_program_restores_its_tables_after_a_flush(world):
    command = *RUN, "--name", "big", "sh", "-c", "echo ready; read line"
    with world.applied(build_policies(1)), start_as_user(world.laptop, *command) as process:
        read_words(process)
        list_tables = flush_ruleset(process)
        for name in "meshnet_policy_", "meshnet_services_":
            wait_until(lambda name=name: name in list_tables(), TIMEOUT_S, f"the table {name}")
        process.communicate("\n", TIMEOUT_S)


def test_a_program_joins_with_policies_that_exceed_one_transaction(world):
    program = build_program(SERVE, "big")
    with world.applied(build_policies(400)), start_as_user(world.laptop, *program) as process:
        address, _ = read_words(process)
        assert query_tcp(world.box, address, 81).name == "big"
        assert is_refused(world.box, address, 80)
        process.kill()
        assert process.communicate(timeout=TIMEOUT_S) == ("", "")


@deep_only
def test_a_program_fails_closed_if_an_atomic_replacement_exceeds_the_send_buffer(world):
    if int(Path("/proc/sys/net/core/wmem_default").read_text()) > 212_992:
        pytest.skip("not on this machine: the default net.core.wmem_default")
    command = *RUN, "--name", "big", "sh", "-c", "echo ready; read line"
    with world.applied(build_policies(400)), start_as_user(world.laptop, *command) as process:
        read_words(process)
        flush_ruleset(process)
        assert select.select([process.stderr], [], [], TIMEOUT_S)[0]
        assert "net.core.wmem_default" in process.stderr.readline()
        assert "mesh0" not in Path(f"/proc/{process.pid}/net/route").read_text()


@deep_only
def test_a_program_balances_services_that_exceed_one_transaction(site):
    host, _ = site.pair(*SECRET)
    site.enter_context(Backend(attach_labelled(host, site.box(), name="box"), "box"))
    ports = [f"{port}:8080" for port in range(80, 90)]
    for number in range(40):
        host.call_api(
            "POST", "services/create", name=f"s{number}", ports=ports, select=["name=box"]
        )
    script = ":</dev/tcp/s0/80 && :</dev/tcp/s39/89 && echo connected"
    assert read_output(site.underlay.hosts[2], *RUN, "bash", "-c", script) == ["connected"]


def test_without_nft_services_fall_back_to_dns_and_a_selected_program_fails_closed(world):
    body = 'print(*await net.resolve("echo", socket.AF_INET), flush=True)\n' + SERVE
    with start_as_user(world.laptop, *build_program(body, "bare"), setup=HIDE_NFT) as process:
        assert read_words(process) == [world.box.address]
        address, _ = read_words(process)
        with world.applied('[other]\nselect = "name=other"\naccept = []'):
            assert query_tcp(world.box, address).name == "bare"
        with world.applied('[bare]\nselect = "name=bare"\naccept = []'):
            assert process.wait(TIMEOUT_S) == 1
            assert "nftables" in process.stderr.read().splitlines()[-1]
            result = run_as_user(world.laptop, *RUN, "--name", "bare", "echo", setup=HIDE_NFT)
            assert "nftables" in get_error_line(result, 125)


def test_a_command_keeps_its_user_files_streams_and_status_but_not_the_secret(world):
    script = f"""
        id -u; id -g; cat; echo mine > $1/new; stat -c %u $1/new; env | grep -c {PASSWORD}
        getent ahostsv4 box | head -1 | cut -d' ' -f1; grep ^hosts /etc/nsswitch.conf
        stat -c %s /var/run/nscd/socket; ip route | grep -c default; yes | head -1
        {sys.executable} -c 'import socket; socket.create_server(("", 80))'; exit 7
    """
    with tempfile.TemporaryDirectory() as home:
        os.chown(home, USER, USER)
        Path(home, "nsswitch").write_text("passwd: files\nhosts: resolve [!UNAVAIL=return] files\n")
        setup = f"mount --bind {home}/nsswitch /etc/nsswitch.conf && mount -t tmpfs none /var/run"
        setup += " && mkdir /var/run/nscd && echo daemon > /var/run/nscd/socket"
        command = *MESHNET, "run", "--", "sh", "-c", script, "-", home
        result = run_as_user(world.one.namespace, *command, setup=setup, stdin="typed\n")
        assert Path(home, "new").stat().st_uid == USER
    assert (result.returncode, result.stderr) == (7, "")
    user, names = str(USER), [world.box.address, "hosts:", "files", "dns", "0"]
    assert result.stdout.split() == [user, user, "typed", user, "0", *names, "0", "y"]


def test_a_command_of_root_keeps_its_privileges_and_leaves_the_host_unchanged(world, tmp_path):
    (private := tmp_path / "private").write_text(PASSWORD)
    os.chown(private, USER, USER)
    private.chmod(0o600)
    before = Path("/etc/resolv.conf").read_bytes()
    script = f"cat {private} && ping -qc1 -w{TIMEOUT_S} box >/dev/null"
    result = world.laptop.run(*RUN, "--password-file", str(private), "sh", "-c", script)
    assert (result.returncode, result.stdout) == (0, PASSWORD), result.stderr
    assert Path("/etc/resolv.conf").read_bytes() == before


@deep_only
def test_the_terminal_stops_and_interrupts_only_the_command(world):
    master, terminal = pty.openpty()
    script = "tty; read line; bash -c ':</dev/tcp/box/8080' && echo connected; exec sleep 99"
    # The shell provides the job control, and resumes the command once it has stopped.
    shell = "setsid", "--ctty", "bash", "-mc", '"$@"; echo stopped; fg >/dev/null', "-"
    command = *shell, *RUN, "sh", "-c", script
    with (
        os.fdopen(master, "wb", buffering=0) as keyboard,
        os.fdopen(terminal) as tty,
        start_as_user(world.laptop, *command, stdin=tty, stderr=tty) as process,
    ):
        assert process.stdout.readline() == f"{os.ttyname(terminal)}\n"
        keyboard.write(b"\x1a")
        assert process.stdout.readline() == "stopped\n"
        keyboard.write(b"line\n")
        assert process.stdout.readline() == "connected\n"
        keyboard.write(b"\x03")
        assert process.wait(TIMEOUT_S) in (-signal.SIGINT, 128 + signal.SIGINT)


@deep_only
def test_data_that_a_command_writes_just_before_it_exits_is_delivered(world):
    size = 1_000_000
    script = f"exec head -c {size} /dev/zero >/dev/tcp/{world.box.address}/9000"
    with (
        tcp_listener(world.box, "0.0.0.0", 9000) as listener,
        start_as_user(world.laptop, *RUN, "bash", "-c", script) as process,
    ):
        listener.settimeout(TIMEOUT_S)
        with listener.accept()[0] as connection:
            with contextlib.suppress(subprocess.TimeoutExpired):  # The buffers may be smaller.
                process.wait(2)
            connection.settimeout(TIMEOUT_S)
            assert sum(map(len, iter(lambda: connection.recv(size), b""))) == size


def test_a_program_borrows_few_addresses_and_leaves_nothing_after_kill_9(world):
    world.wait_clean()
    with start_as_user(world.laptop, *build_program(SERVE, "doomed")) as process:
        address, _ = read_words(process)
        wait_until(lambda: address in world.one.get_endpoints(), TIMEOUT_S, "the program's record")
        name = world.one.get_endpoints()[address]["peer"]
        owned = wait_until(
            lambda: world.one.report()["ipam"]["owners"].get(name), TIMEOUT_S, "the program's range"
        )
        assert owned <= 16
        assert world.one.troubles() == {}
        peer = find_peer_process(process)
        assert PASSWORD.encode() not in b"".join(
            Path(f"/proc/{peer}/{name}").read_bytes() for name in ("cmdline", "environ")
        )
        process.kill()
    wait_until(lambda: not is_running(peer), TIMEOUT_S, "the peer process exits")
    world.wait_clean()


@deep_only
def test_nodes_remove_a_frozen_program_which_rejoins_when_it_resumes(world):
    with start_as_user(world.laptop, *build_program(SERVE, "frozen")) as process:
        address, _ = read_words(process)
        wait_until(lambda: address in world.one.get_endpoints(), TIMEOUT_S, "the program's record")
        os.kill(peer := find_peer_process(process), signal.SIGSTOP)
        try:
            world.wait_clean()
        finally:
            os.kill(peer, signal.SIGCONT)
        wait_until(lambda: address in world.two.get_endpoints(), TIMEOUT_S, "the program rejoins")
        assert query_tcp(world.box, address).name == "frozen"
    world.wait_clean()


@deep_only
def test_programs_that_join_through_localhost_link_directly(world):
    def is_linked():
        rows = {row["nickname"]: row for row in world.one.report()["peers"]}
        return {"left", "right"} <= rows.keys() and any(
            each["name"] == rows["right"]["name"] for each in rows["left"]["connections"]
        )

    with contextlib.ExitStack() as stack:
        for name in ("left", "right"):
            command = *RUN[:-2], "--name", name, "sleep", str(TIMEOUT_S)
            stack.enter_context(start_as_user(world.one.namespace, *command))
        wait_until(is_linked, TIMEOUT_S, "a link between the programs")


@deep_only
def test_the_block_raises_when_the_peer_process_dies(site):
    site.host(1, *AUTO, *SECRET)
    with start_as_user(site.underlay.hosts[1], *build_program(SERVE)) as process:
        read_words(process)
        os.kill(find_peer_process(process), signal.SIGKILL)
        stdout, stderr = process.communicate(timeout=TIMEOUT_S)
    get_error_line(subprocess.CompletedProcess((), process.returncode, stdout, stderr), 1)


@deep_only
def test_a_program_adopts_a_small_mtu_and_does_not_fix_that_of_a_new_node(site):
    site.underlay.hosts[0].ip("link set eth0 mtu 1400")
    host = site.host(1, *AUTO, *SECRET)
    record = read_mtu_record(host.directory / "state")
    assert (record.mtu < 1376, record.is_final) == (True, False)
    script = f"ip -o link show mesh0; ping -qc1 -w{TIMEOUT_S} -s3000 {host.address()}"
    words = read_output(site.underlay.hosts[1], *RUN, "sh", "-ec", script)
    assert words[words.index("mtu") + 1] == str(record.mtu)
    assert read_mtu_record(host.directory / "state") == record
    wait_until(lambda: len(host.report()["peers"]) <= 1, TIMEOUT_S, "the program has left")
    assert "mtu-differs" not in host.troubles()


@deep_only
def test_a_program_initialises_no_range_beside_nodes(site):
    host = site.host(1, "--address", "10.9.0.1/24", *SECRET)
    result = run_as_user(site.underlay.hosts[1], *RUN, "true")
    assert "--address auto" in get_error_line(result, 125)
    assert host.report()["ipam"]["owners"] == {}


@pytest.mark.parametrize(
    ("setup", "prefix", "arguments", "status", "remedy"),
    [
        ("chmod 600 /dev/net/tun", "", "true", 125, "chmod 666"),
        ("true", "export PATH=/nonexistent", "--egress true", 125, "passt"),
        ("true", "", "--label a true", 2, "KEY=VALUE"),
        *(
            pytest.param(*case, marks=deep_only)
            for case in [
                ("rm /dev/net/tun", "", "true", 125, "--device"),
                # The limit belongs to the test's own user namespace.
                ("true", "echo 0 >/proc/sys/user/max_net_namespaces", "true", 125, "user.max_"),
                ("true", "export MESHNET_PASSWORD=another-password", "true", 125, "secret"),
                (HIDE_NFT, "", "--egress true", 125, "nftables"),
                ("true", "", "--name a/b true", 125, "letters"),
                ("true", "", "--subnet 192.0.2.0/24 true", 125, "range"),
                ("true", "", "/nonexistent", 127, "/nonexistent"),
            ]
        ),
    ],
)
def test_a_failure_is_one_line(world, setup, prefix, arguments, status, remedy):
    wrapper = ("unshare", "-r", "sh", "-c", f'{prefix} && exec "$@"', "-") if prefix else ()
    result = run_as_user(world.laptop, *wrapper, *RUN, *arguments.split(), setup=setup)
    assert remedy in get_error_line(result, status)


def test_the_example_runs_without_root(site):
    words = read_output(site.underlay.hosts[0], sys.executable, str(EXAMPLES / "web_service.py"))
    assert "received" in words


_QUERY = f"""
import os, sys
from socket import *
def query(host, port=8080, kind=SOCK_STREAM, timeout_s={TIMEOUT_S}, device=b""):
    try:
        with socket(AF_INET6 if ":" in host else AF_INET, kind) as sock:
            sock.settimeout(timeout_s)
            sock.setsockopt(SOL_SOCKET, SO_BINDTODEVICE, device)
            sock.connect((host, port))
            sock.send(b"?")
            print(sock.recv(99).split()[0].decode())
    except OSError as error:
        print("timeout" if isinstance(error, TimeoutError) else "failed")
"""
OUTSIDE = Underlay.ipv4(2), Underlay.ipv6(2)
# tools/vm.sh starts pasta through its own dynamic linker.
TRANSLATORS = re.compile("pasta|ld-linux|slirp4netns")


def build_command(script, *options):
    """Return a `meshnet run` of a Python script, in which ``query`` prints a `Backend`'s name."""
    return *RUN, *options, sys.executable, "-uc", _QUERY + textwrap.dedent(script)


@pytest.fixture
def _outside(world):
    """Run a server at the `OUTSIDE` addresses, which are on the underlay."""
    require("slirp4netns", "slirp4netns", "--version")
    with Backend(world.two.namespace, "outside"):
        yield


def list_processes(namespace):
    """Return the names of the processes that `USER` runs in a network namespace, by PID."""
    inode = namespace.run("stat", "-Lc%i", "/proc/self/ns/net").stdout.strip()
    listing = subprocess.check_output(["ps", "-eo", "netns=,uid=,pid=,comm="], text=True)
    rows = map(str.split, listing.splitlines())
    return {int(row[2]): row[3] for row in rows if row[:2] == [inode, str(USER)]}


@pytest.fixture(params=["slirp4netns", pytest.param("pasta", marks=deep_only)])
def _translator(request, monkeypatch):
    """Leave `--egress` only Debian 13's pasta, or offer it slirp4netns beside a failing pasta."""
    wrappers = {"pasta": "#!/bin/sh\necho 2026_01_01"}
    if request.param == "pasta":
        pasta = Path(sys.prefix, "engines/vm/pasta-trixie/bin/pasta")
        require("`tools/vm.sh pasta-trixie`", str(pasta), "--version")
        wrappers = {"pasta": f'#!/bin/sh\nexec {pasta} "$@"', "slirp4netns": None}
    monkeypatch.setattr(programs, "WRAPPERS", wrappers)


@pytest.mark.usefixtures("_outside", "_translator")
def test_half_closed_connection_gets_its_whole_reply_once(world):
    script = f"""
        client = create_connection(("{OUTSIDE[0]}", 7002), {TIMEOUT_S})
        client.shutdown(SHUT_WR)
        print(client.makefile().read(99))
    """
    with (
        tcp_listener(world.two.namespace, OUTSIDE[0], 7002) as listener,
        start_as_user(world.laptop, *build_command(script, "--egress")) as process,
    ):
        listener.settimeout(TIMEOUT_S)
        with listener.accept()[0] as server:
            assert server.recv(1) == b""
            for word in b"first,", b"second":
                server.sendall(word)
                time.sleep(0.3)  # Debian 12's pasta repeats a segment that has been acknowledged.
        assert process.communicate("", TIMEOUT_S) == ("first,second\n", "")


@deep_only
@pytest.mark.usefixtures("_outside")
def test_an_old_pasta_is_refused(world, monkeypatch):
    wrappers = {"pasta": "#!/bin/sh\necho 2024_12_11", "slirp4netns": None}
    monkeypatch.setattr(programs, "WRAPPERS", wrappers)
    result = run_as_user(world.laptop, *build_command('print("started")', "--egress"))
    assert result.returncode
    assert not result.stdout
    assert "slirp4netns" in result.stderr


@pytest.mark.usefixtures("_outside", "_translator")
class TestEgress:
    def test_a_command_reaches_both_networks_but_not_the_hosts_loopback(self, world):
        script = f"""
            for kind in SOCK_STREAM, SOCK_DGRAM:
                for host in *{OUTSIDE}, "box", "{Underlay.ipv4(3)}", "127.0.0.1", "::1":
                    query(host, kind=kind)
                query("echo", 80, kind)
            for gateway in "169.254.32.1", "169.254.33.2", "169.254.33.3", "fd00::2":
                query(gateway, timeout_s=0.5)  # pasta and slirp4netns may map these to the host.
        """
        with Backend(world.laptop, "host"):
            words = read_output(world.laptop, *build_command(script, "--egress"))
        assert words[:-4] == ["outside", "outside", "box", "host", "failed", "failed", "box"] * 2
        assert "host" not in words[-4:]
        wait_until(lambda: not list_processes(world.laptop), TIMEOUT_S, "the translator exits")

    @deep_only
    def test_a_connection_that_the_host_cannot_open_fails(self, world):
        script = f'for host in *{OUTSIDE}, "203.0.113.1", "2001:db8:9::1": query(host, 1)'
        assert read_output(world.laptop, *build_command(script, "--egress")) == ["failed"] * 4

    def test_only_replies_come_in(self, world):
        script = f"""
            listener, udp = create_server(("", 7000)), socket(type=SOCK_DGRAM)
            udp.sendto(b"?", ("{OUTSIDE[0]}", 7001))
            print(udp.recv(99).decode())
        """
        outside = world.two.namespace
        with (
            udp_socket(outside, port=7001) as server,
            udp_socket(outside) as other,
            start_as_user(world.laptop, *build_command(script, "--egress")) as process,
        ):
            server.settimeout(TIMEOUT_S)
            _, client = server.recvfrom(99)
            other.sendto(b"unsolicited", client)
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(1.5)  # By default, pasta looks for ports to forward once a second.
            with pytest.raises(ConnectionRefusedError):
                tcp_connection(outside, client[0], 7000)
            server.sendto(b"reply", client)
            assert read_words(process) == ["reply"]

    def test_policies_apply(self, world):
        policy = f'[job]\nselect = "name=job"\nconnect = [{{ to = "{OUTSIDE[0]}/32" }}]'
        script = f"""
            query("{OUTSIDE[0]}")
            query("{OUTSIDE[1]}", timeout_s=1)
            query("{Underlay.ipv4(3)}", kind=SOCK_DGRAM)
        """
        with world.applied(policy), Backend(world.laptop, "host"):
            words = read_output(world.laptop, *build_command(script, "--egress", "--name", "job"))
        assert words == ["outside", "timeout", "failed"]

    def test_overlay_destinations_do_not_leave_through_the_host(self, world):
        script = f"""
            for host in {OUTSIDE}:
                query(host)
            for host in {[each.partition("/")[0] for each in world.box.addresses]}:
                query(host)
                query(host, kind=SOCK_DGRAM, device=b"egress0")
        """
        subnet = "10.33.5.0/24" if world.box.address.startswith("10.34.") else "10.34.5.0/24"
        command = build_command(script, "--egress", "--subnet", subnet)
        assert read_output(world.one.namespace, *command) == ["outside"] * 2 + ["failed"] * 4

    def test_a_command_of_root_does_not_route_although_forwarding_is_enabled(self, world):
        script = f"""
            os.system("sysctl -qw net.ipv4.ip_forward=1")
            query("{OUTSIDE[0]}")
            print(gethostbyname(gethostname()))
            sys.stdin.read()
        """
        command = build_command(script, "--egress", "--name", "router")
        command = world.laptop.command("env", f"MESHNET_PASSWORD={PASSWORD}", *command)
        client = attach_labelled(world.one, world.site.box(), name="routed")
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with subprocess.Popen(command, text=True, **pipes) as process:
            assert read_words(process) == ["outside"]
            client.ip(f"route add {OUTSIDE[0]} via {read_words(process)[0]}")
            assert is_refused(client, OUTSIDE[0], 8080)

    @deep_only
    def test_a_command_keeps_the_overlay_if_the_translator_dies(self, world):
        wait_until(lambda: not list_processes(world.laptop), TIMEOUT_S, "earlier programs exit")
        command = build_command('print("ready"); input(); query("box")', "--egress")
        with start_as_user(world.laptop, *command) as process:
            read_words(process)
            processes = list_processes(world.laptop)
            [pid] = (pid for pid, name in processes.items() if TRANSLATORS.match(name))
            os.kill(pid, signal.SIGKILL)
            assert TRANSLATORS.search(process.stderr.readline())
            assert process.communicate("\n", TIMEOUT_S) == ("box\n", "")

    @deep_only
    def test_the_translator_exits_if_the_peer_process_is_killed(self, site):
        site.host(1, *AUTO, *SECRET)
        laptop = site.underlay.hosts[1]
        with start_as_user(laptop, *RUN, "--egress", "sh", "-c", "echo ready; read x") as process:
            read_words(process)
            processes = list_processes(laptop)
            [peer] = (pid for pid, name in processes.items() if not TRANSLATORS.match(name))
            os.kill(peer, signal.SIGKILL)
            wait_until(lambda: not list_processes(laptop), TIMEOUT_S, "the translator exits")


@pytest.mark.parametrize("options", [(), ("--egress",)], ids=["default", "egress"])
def test_multicast_and_broadcast_go_to_the_overlay(world, options, request):
    if options:
        request.getfixturevalue("_outside")
    script = """
        query("box")
        for host in "224.0.0.1", "255.255.255.255", "ff02::1":
            sock = socket(AF_INET6 if ":" in host else AF_INET, SOCK_DGRAM)
            sock.setsockopt(SOL_SOCKET, SO_BROADCAST, 1)
            sock.sendto(host.encode(), (host, 7006 if ":" in host else 7004))
        membership = inet_aton("239.1.2.3") + bytes(4)
        socket(type=SOCK_DGRAM).setsockopt(SOL_IP, IP_ADD_MEMBERSHIP, membership)
        print("sent")
        input()
    """
    with (
        udp_socket(world.box, port=7004) as ipv4,
        udp_socket(world.box, "::", 7006) as ipv6,
        start_as_user(world.laptop, *build_command(script, *options)) as process,
    ):
        assert read_words(process) + read_words(process) == ["box", "sent"]
        received = {each.recv(99) for each in (ipv4, ipv4, ipv6)}
    assert received == {b"224.0.0.1", b"255.255.255.255", b"ff02::1"}


def test_ssh_applies_roots_nested_includes_and_still_refuses_another_users_file(world):
    require("ssh", "ssh", "-V")
    setup = f"""mount -t tmpfs -o mode=755 none /etc/ssh && cd /etc/ssh && umask 22 && mkdir d &&
        echo 'dev:*:{USER}:{USER}::/nonexistent:' >passwd && mount --bind passwd /etc/passwd &&
        echo 'Include d/*.conf' >ssh_config && echo 'include="/etc/ssh/a link" real' >d/a.conf &&
        echo 'ServerAliveInterval 17' >real && ln -s real 'a link'"""
    command = *RUN, "ssh", "-TG", "box"
    words = read_output(world.laptop, *command, setup=setup)
    assert words[words.index("serveraliveinterval") + 1] == "17"
    assert run_as_user(world.laptop, *command, setup=f"{setup} && chown 1 real").returncode == 255


def test_the_overlay_lasts_until_the_last_process_of_a_daemon_exits(world):
    script = f"""
        import time
        listener = create_server(("", 80))
        print(gethostbyname("daemon"))
        os.closerange(0, 3)
        for _ in range(20):
            if os.fork():
                os._exit(0)
            os.setsid()
            time.sleep(0.02)
        listener.settimeout({TIMEOUT_S})
        listener.accept()[0].send(b"alive")
    """
    [address] = read_output(world.laptop, *build_command(script, "--name", "daemon"))
    with tcp_connection(world.box, address, 80) as connection:
        assert connection.recv(99) == b"alive"
    world.wait_clean()


def test_children_that_are_forked_within_join_exit_cleanly_and_spare_the_parent(world):
    body = """
        import os
        for status in 0, 7, None:
            if not (pid := os.fork()):
                net.socket().close()
                if status is None:
                    return
                sys.exit(status)
            print(os.waitstatus_to_exitcode((await asyncio.to_thread(os.waitpid, pid, 0))[1]))
            sys.stdout.flush()
        (await net.connect("box", 8080)).close()
    """
    python, *arguments = build_program(body)
    # Python warns of any fork in a process with threads.
    words = read_output(world.laptop, python, "-Wignore::DeprecationWarning", *arguments)
    assert words == ["0", "7", "0"]


def test_the_name_is_the_hostname_and_resolves_to_the_overlay_address(world, tmp_path):
    (hosts := tmp_path / "hosts").write_text("127.0.1.1 laptop Worker # a comment\n")
    script = """
        print(gethostname(), gethostbyname("laptop"), *gethostbyname_ex(gethostname())[2])
        print(gethostbyname("worker.mesh.internal"))
    """
    command, before = build_command(script, "--name", "worker"), os.uname().nodename
    *words, address = read_output(world.laptop, *command, setup=f"mount --bind {hosts} /etc/hosts")
    assert words == ["worker", "127.0.1.1", address]
    assert read_output(world.laptop, *RUN, "uname", "-n") == [before]


def test_a_server_identifies_its_clients(world):
    body = """
        listener = net.listen(80)
        print(*net.addresses, await net.identify("203.0.113.1"), flush=True)
        while True:
            client = await net.identify(listener.accept()[1][0])
            print(client.name, client.labels.get("tier"), flush=True)
    """
    with start_as_user(world.laptop, *build_program(body)) as process:
        *addresses, unknown = read_words(process)
        assert unknown == "None"
        for address in addresses:
            tcp_connection(world.box, address, 80).close()
            assert read_words(process) == ["box", "back"]
        tcp_connection(world.one.namespace, addresses[0], 80).close()
        assert read_words(process) == ["host-1", "None"]


@deep_only
def test_the_httpx_recipe_raises_the_exceptions_of_httpx(world):
    body = rf"""
        async def truncate(reader, writer):
            await reader.read(9999)
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n")
            writer.close()
        servers = net.listen(80), await net.start_server(truncate, 81)
        async with open_httpx_client(net) as client:
            for url in "://missing", "://box:1", "s://localhost:81", "://localhost:81", "://localhost":
                read_s = 0.1 if url == "://localhost" else {TIMEOUT_S}
                try:
                    await client.get("http" + url, timeout=httpx.Timeout({TIMEOUT_S}, read=read_s))
                except httpx.HTTPError as error:
                    print(type(error).__name__)
    """
    words = read_output(world.laptop, *build_program(body, recipes=True))
    assert words == [*["ConnectError"] * 3, "RemoteProtocolError", "ReadTimeout"]
