"""`meshnet install` creates, joins and migrates to a locked mesh, with and without systemd."""

import json
import re

import pytest

from meshnet.wire.tokens import Token, format_token
from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND, BareHost, parse_host_address, parse_join_commands
from netns.fixtures.systemd import SystemdHost, find_skip_reason
from netns.fixtures.tools import wait_until
from support.matrix import deep_only

RECOVERY_KEY = r"meshnet-recovery-[a-z2-7]+"
SECRET_PLACES = "/etc/meshnet /var/lib/meshnet /var/log"


@pytest.fixture(params=["systemd", "detached"])
def hosts(request, scratch):
    if request.param == "systemd" and (reason := find_skip_reason()):
        pytest.skip(f"not on this machine: {reason}")
    with Site(scratch, 2) as site:
        kind = SystemdHost if request.param == "systemd" else BareHost
        yield site, *(site.bare_host(number, kind) for number in (1, 2))


def run_json(host, line):
    return json.loads(host.check_output(f"{line} --json"))


def invite(admin):
    """Return a new token, and the command that joins a host with it."""
    invitation = run_json(admin, "meshnet invite")
    line = invitation["next_host"].replace("| meshnet", f"| {COMMAND}")
    return invitation["token"], f"{line} --nickname second"


def get_role(host):
    return run_json(host, "meshnet members")["role"]


def find_node_pids(host):
    return host.check_output("cat /run/meshnet.pid || systemctl show -p MainPID meshnet")


def is_stored(host, secret):
    return bool(host.run(f"grep -rl {secret} {SECRET_PLACES}").stdout)


@pytest.mark.timeout(300)
@deep_only(cases=["detached"])
def test_a_locked_mesh_is_created_in_one_step_and_joined_with_a_token(hosts):
    _site, first, second = hosts
    output = first.check_output(f"{COMMAND} install --lock --nickname first")
    [key] = re.findall(RECOVERY_KEY, output)
    assert get_role(first) == "admin"
    assert not is_stored(first, key)
    assert "node started with problems" not in first.run("cat /var/log/meshnet.log").stdout
    pids = find_node_pids(first)
    repeated = run_json(first, "meshnet install --lock")
    assert (repeated["recovery_key"], repeated["changed"]) == (None, [])
    assert first.run("meshnet join-command").returncode == 1
    assert first.run("meshnet install --lock 192.0.2.9").returncode == 1
    assert find_node_pids(first) == pids

    token, join = invite(first)
    assert token not in second.check_output(f"{join} 2>&1")
    second.check_output(f"ping -c 1 -w 30 {parse_host_address(output)}")
    assert not is_stored(second, token)
    pids = find_node_pids(second)
    assert run_json(second, join)["changed"] == []
    assert find_node_pids(second) == pids
    for host in (first, second):
        assert host.check_output("ls /etc/meshnet | grep -v ^meshnet.toml || true") == ""
        assert not host.report()["open"]
    first.check_output(f"echo {key} > /run/key && chmod 600 /run/key")
    first.check_output("meshnet promote second --recovery-key-file /run/key")


@deep_only
@pytest.mark.timeout(600)
def test_a_refused_reset_or_uninstalled_host_joins_with_a_new_token(hosts):
    _site, first, second = hosts
    assert run_json(first, f"{COMMAND} install --lock --nickname first")["recovery_key"]
    before = second.snapshot()
    token, join = invite(first)
    damaged = second.run(join.replace(token, token[:-1]))
    assert (damaged.returncode, token[:-1] in damaged.stderr) == (1, False)
    assert second.snapshot() == before

    [invitation] = run_json(first, "meshnet members")["invitations"]
    first.check_output(f"meshnet evict --invitation {invitation['id']}")
    refused = second.run(join)
    assert (refused.returncode, "invitation was closed" in refused.stderr) == (1, True)
    token, join = invite(first)
    second.check_output(f"printf '\\357\\273\\277\\r\\n{token}\\r\\n' > /run/token")
    second.check_output(f"{join.partition('|')[2]} --token-file /run/token && rm /run/token")
    assert get_role(second) == "member"

    # An upgrade reads no password, and keeps the host locked.
    second.check_output(f"rm -r /opt/meshnet/lib && {COMMAND} install")
    assert get_role(second) == "member"

    for removal in ("reset --force", "uninstall"):
        second.check_output(f"meshnet {removal}")
        assert second.check_output("ls -A /var/lib/meshnet || true") == ""
        first.check_output("meshnet evict second --force")
        second.check_output(invite(first)[1])
        assert get_role(second) == "member"
    second.check_output("meshnet uninstall")
    assert second.check_output("ls -A /etc/meshnet || true") == ""

    # After a reset, the configured owner's key has nothing to sign, so `--lock` replaces it.
    owner = run_json(first, "meshnet members")["owner"]
    first.check_output("meshnet reset --force")
    assert run_json(first, "meshnet install --lock")["recovery_key"]
    roster = run_json(first, "meshnet members")
    assert (roster["role"], roster["owner"] == owner) == ("admin", False)


@deep_only
@pytest.mark.timeout(600)
def test_an_installed_password_mesh_is_locked_without_a_restart(hosts):
    _, first, second = hosts
    output = first.read_screen(f"{COMMAND} install --nickname first")
    join, ping = parse_join_commands(output)
    second.check_output(f"{join} --nickname second && {ping}")
    password = first.check_output("cat /etc/meshnet/password").strip()
    pids = [find_node_pids(host) for host in (first, second)]
    assert first.run("meshnet install --lock").returncode == 1

    key = run_json(first, "meshnet lock")
    for host in (first, second):
        host.check_output(f"meshnet install --owner {key['owner']}")
        assert host.run("meshnet install --delete-password").returncode == 1
    assert key["owner"] in first.check_output("meshnet join-command")
    first.check_output(f"echo {key['recovery_key']} > /run/key && chmod 600 /run/key")
    first.check_output("meshnet lock --yes --recovery-key-file /run/key")
    wait_until(lambda: get_role(second) == "member", 30, "the lock")
    first.check_output("meshnet install --delete-password")
    second.check_output("rm /etc/meshnet/password && meshnet install")
    second.check_output(ping)
    for host in (first, second):
        assert not is_stored(host, password)
        assert (host.report()["secrets"], host.report()["open"]) == (0, False)
    assert [find_node_pids(host) for host in (first, second)] == pids


@deep_only
@pytest.mark.timeout(600)
def test_install_names_each_next_step_from_a_password_to_a_late_admission(hosts):
    _site, first, second = hosts
    first.check_output(f"{COMMAND} install --lock --nickname first")
    token, join = invite(first)
    refused = second.run(join.replace(token, "former-password"))
    assert (refused.returncode, "meshnet invite" in refused.stderr) == (1, True)

    refused = second.run(join.replace("--nickname second", "--nickname first"))
    assert (refused.returncode, "/etc/meshnet/token" in refused.stderr) == (1, True)
    second.check_output("sed -i '/^nickname/s/first/second/' /etc/meshnet/meshnet.toml")
    assert "--delete-password" in second.check_output("meshnet install")
    assert not is_stored(second, token)
    assert "--delete-password" not in second.check_output("meshnet install --delete-password")
    assert not is_stored(second, "former-password")


@deep_only
@pytest.mark.timeout(600)
def test_a_token_of_another_mesh_leaves_a_host_in_its_password_mesh(hosts):
    _site, first, second = hosts
    output = first.read_screen(f"{COMMAND} install --nickname first")
    second.join(output, "192.0.2.1 --nickname second")
    token = format_token(Token(bytes(range(32)), bytes(32)))
    assert second.run(f"MESHNET_TOKEN={token} meshnet install").returncode == 1
    second.check_output(f"ping -c 1 -w 30 {parse_host_address(output)}")


@deep_only
@pytest.mark.timeout(600)
def test_a_clone_of_the_admin_joins_as_an_ephemeral_host_and_is_released_at_uninstall(hosts):
    _site, first, second = hosts
    for number, host in enumerate((first, second), 1):
        host.check_output(f"printf %032d {number} > /run/id && touch /etc/machine-id || true")
        host.check_output("mount --bind /run/id /etc/machine-id")
    output = first.check_output(f"{COMMAND} install --lock --nickname first")
    token = run_json(first, "meshnet invite --ephemeral --uses unlimited")["token"]
    image = first.check_output("tar -C / -cz etc/meshnet var/lib/meshnet | base64 -w 0")
    second.check_output(f"echo {image} | base64 -d | tar -C / -xz")
    second.check_output(f"MESHNET_TOKEN={token} {COMMAND} install 192.0.2.1 --nickname second")
    second.check_output(f"ping -c 1 -w 30 {parse_host_address(output)}")
    assert (get_role(second), is_stored(second, token)) == ("member", True)

    rotated = run_json(first, "meshnet invite --ephemeral --uses unlimited")["token"]
    second.check_output(f"echo {rotated} | meshnet install")
    assert second.check_output("cat /etc/meshnet/token").strip() == rotated

    second.check_output("kill -9 $(cut -d ' ' -f 1 /run/meshnet.pid) || systemctl stop meshnet")
    second.check_output("meshnet uninstall && test ! -e /var/lib/meshnet")
    wait_until(lambda: len(first.report()["peers"]) == 1, 60, "the release")
