"""`meshnet install` prints the password only when asked for it, and shows firewall troubles."""

import json

from netns.fixtures.bare_host import COMMAND, parse_join_commands
from support.matrix import deep_only

DROP_DNS = "table ip other { chain in { type filter hook input priority 0; udp dport 53 drop; }; }"


@deep_only
def test_password_is_printed_only_for_a_new_mesh_or_on_request(bare_hosts):
    first, second = bare_hosts

    def prints_password(host, line):
        return password in host.read_screen(line)

    missing = first.run(f"{COMMAND} join-command")
    assert (missing.returncode, missing.stdout, missing.stderr.count("\n")) == (1, "", 1)

    first.check_output(f"nft '{DROP_DNS}'")
    output = first.read_screen(f"{COMMAND} install")
    password = first.check_output("cat /etc/meshnet/password").strip()
    troubles = json.loads(first.check_output("meshnet status --json"))["troubles"]
    [trouble] = [each for each in troubles if each["id"] == "host-firewall"]
    for field in ("id", "text", "advice", "command"):
        assert trouble[field] in output
    join, _ping = parse_join_commands(output)
    assert password in join
    assert first.check_output(f"{COMMAND} join-command") == f"{join}\n"
    assert json.loads(first.check_output(f"{COMMAND} join-command --json")) == {"next_host": join}

    assert not prints_password(second, join)
    assert prints_password(second, "meshnet join-command")
    assert prints_password(second, "meshnet install")
    assert not prints_password(second, "meshnet install | cat")
    assert not prints_password(second, "meshnet install --quiet")
    assert not prints_password(second, join)  # Nothing changes, but it is not a bare run.
    result = json.loads(first.check_output("meshnet install --quiet --json"))
    assert result["next_host"] is None
    assert "host-firewall" in [trouble["id"] for trouble in result["troubles"]]

    # A bare run that changes something: it applies an edit, or it upgrades the program.
    second.check_output("echo 'degree = 8' >> /etc/meshnet/meshnet.toml")
    assert not prints_password(second, "meshnet install")
    second.check_output("rm -r /opt/meshnet/lib")
    assert not prints_password(second, f"{COMMAND} install")

    user = "setpriv --reuid=54321 --regid=54321 --clear-groups"
    denied = second.run(f"{user} meshnet join-command")
    assert denied.returncode == 1
    assert password not in denied.stdout + denied.stderr

    first.check_output("meshnet uninstall")
    output = first.read_screen(f"{COMMAND} install --quiet")
    assert first.check_output("cat /etc/meshnet/password").strip() not in output
