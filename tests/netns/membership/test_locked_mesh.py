"""Real nodes migrate from a password to a locked mesh, and programs join one with a token."""

import contextlib
import json
import time

from meshnet.client import Client
from netns.fixtures.attaching import AUTO
from netns.fixtures.deployment import PORT, Conversations, take_over
from netns.fixtures.programs import (
    RUN,
    TIMEOUT_S,
    USER,
    build_program,
    read_output,
    read_words,
    run_as_user,
    skip_unless_user_can_run,
    start_as_user,
)
from netns.fixtures.services import Backend
from netns.fixtures.tools import PASSWORD, get_error_line, wait_until
from support.matrix import deep_only

REKEY_AFTER_S = 2


def write_private(path, text):
    path.write_text(text)
    path.chmod(0o600)
    return path


def test_a_password_mesh_is_locked_without_losing_a_connection(site):
    def configure(number, **settings):
        text = "\n".join(f"{key} = {json.dumps(value)}" for key, value in settings.items())
        return write_private(site.directory / f"{number}.toml", text)

    def reconfigure_each(**settings):
        for number, host in enumerate(hosts, 1):
            configure(number, **settings)
            assert Client(host.api).reload() == {"unchanged": [], "warnings": []}
            conversations.check()

    def list_links():
        return [host.log_text().count("link established") for host in hosts]

    def is_full_mesh():
        states = [row["state"] for host in hosts for row in host.report()["connections"]]
        return states == ["established"] * 6

    options = (*AUTO, "--rekey-after", f"{REKEY_AFTER_S}s", "--config")
    hosts = [
        site.host(number, *options, str(configure(number, password=PASSWORD)), target=target)
        for number, target in ((1, None), (2, 1), (3, 1))
    ]
    admin, boxes = hosts[0], [host.attach(site.box()) for host in hosts]
    for box in boxes:
        site.enter_context(Backend(box, "box"))
    wait_until(is_full_mesh, TIMEOUT_S, "a full mesh")
    ring = [(box, boxes[at - 1].address, PORT) for at, box in enumerate(boxes)]
    with Conversations(ring) as conversations:
        conversations.check()
        links = list_links()
        assert all(links)
        key = admin.run_json("lock")
        reconfigure_each(password=PASSWORD, owner=key["owner"])
        key_file = write_private(site.directory / "key", key["recovery_key"])
        assert not admin.run_json("lock", "--yes", "--recovery-key-file", key_file)["unconfirmed"]
        conversations.check()
        reconfigure_each(owner=key["owner"])
        time.sleep(2 * REKEY_AFTER_S)  # Every session rekeys without the password.
        conversations.check()
        assert list_links() == links
        take_over(hosts[1])
        conversations.check()
    for host in hosts:
        roster = host.call_api("GET", "members")
        assert (roster["locked"], len(roster["members"])) == (True, 3)
        assert (host.report()["secrets"], host.report()["open"]) == (0, False)


def start_admin(site):
    skip_unless_user_can_run()
    admin = site.host(1, *AUTO)
    admin.run_json("lock")
    return admin


def invite(admin, **body):
    return admin.call_api("POST", "members/invite", **body)["token"]


def use_token(token):
    """Return the shell command that gives a program a token instead of the password."""
    return f"unset MESHNET_PASSWORD && export MESHNET_TOKEN={token}"


def test_replicas_of_a_program_share_a_name_and_a_token(site):
    admin, laptop = start_admin(site), site.underlay.hosts[1]
    token = invite(admin, uses=None)
    script = f"ping -qc1 -w{TIMEOUT_S} {admin.address()} >/dev/null; echo $(env); exec cat"
    with contextlib.ExitStack() as stack:
        command = (*RUN, "--name", "web", "sh", "-ec", script)
        replicas = [
            stack.enter_context(start_as_user(laptop, *command, setup=use_token(token)))
            for _ in range(2)
        ]
        for replica in replicas:
            assert token not in " ".join(read_words(replica))
        assert token not in laptop.run("ps", "axeww").stdout

        def count_replicas():
            return sum("web" in row["names"] for row in admin.call_api("GET", "endpoints"))

        wait_until(lambda: count_replicas() == 2, TIMEOUT_S, "both replicas")


@deep_only
def test_one_use_of_a_token_admits_one_program_even_if_it_adopts_the_mtu(site):
    site.underlay.hosts[0].ip("link set eth0 mtu 1400")
    admin, laptop = start_admin(site), site.underlay.hosts[1]
    token = invite(admin)
    script = f"ip -o link show mesh0; ping -qc1 -w{TIMEOUT_S} -s3000 {admin.address()}"
    command = (*RUN, "--token-file", "/dev/net/token", "sh", "-ec", script)
    setup = f"echo {token} | install -m 600 -o {USER} /dev/stdin /dev/net/token"
    words = read_output(laptop, *command, setup=f"unset MESHNET_PASSWORD && {setup}")
    assert words[words.index("mtu") + 1] == str(admin.report()["mtu"]) != "1376"
    wait_until(lambda: len(admin.report()["peers"]) <= 1, TIMEOUT_S, "the program has left")
    assert not admin.troubles()

    error = get_error_line(run_as_user(laptop, *command, setup=setup), 125)
    assert ("used up" in error, token in error) == (True, False)


@deep_only
def test_a_python_program_joins_with_a_token_or_learns_why_not(site):
    admin, laptop = start_admin(site), site.underlay.hosts[1]
    *python, program = build_program("print(*net.addresses)")
    program = program.replace(f"password={PASSWORD!r}", "token=input()")
    token = invite(admin)
    assert read_output(laptop, *python, program, stdin=token)
    assert "used up" in get_error_line(run_as_user(laptop, *python, program, stdin=token), 1)
