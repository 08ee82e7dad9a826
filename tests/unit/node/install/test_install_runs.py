"""Whole runs of the installer and the uninstaller, with a fake node and private directories."""

import os
from ipaddress import ip_network
from pathlib import Path
from unittest import mock

import pytest

from meshnet import generate_recovery_key
from meshnet.client import Client
from meshnet.errors import ApiError, ConfigError
from meshnet.linux.routing.local_networks import LocalNetwork
from meshnet.node.install import (
    bundle,
    identity,
    installer,
    keep_open,
    membership,
    paths,
    secret_input,
    summary,
    uninstaller,
)
from meshnet.node.install.config_editor import parse_settings
from meshnet.store.identity import load_seed, read_seed
from meshnet.store.owner import read_owner, write_owner
from meshnet.wire.identity import Identity
from meshnet.wire.roster_messages import JoinRefusal
from meshnet.wire.tokens import Token, format_token, parse_owner

OWNER = generate_recovery_key().owner
TOKEN = format_token(Token(parse_owner(OWNER), bytes(32)))
PEER = "192.0.2.1"


class FakeNode:
    """The service and the API of a node whose mesh accepts the password "right", or `TOKEN`."""

    boot_note = ""
    is_running = has_joined = is_ephemeral = False
    is_reachable = accepts_token = True
    role, original, range = "none", "", "10.160.0.0/12"

    def start(self):
        paths.STATE_DIR.mkdir(exist_ok=True)
        self.name = str(Identity.of_seed(load_seed(paths.STATE_DIR, repair=True)).name)
        self.is_running = True
        is_accepted = paths.PASSWORD.exists() and paths.PASSWORD.read_text() == "right\n"
        if paths.TOKEN.exists():
            write_owner(paths.STATE_DIR, parse_owner(OWNER))
            is_accepted = self.accepts_token
            self.role = "member" if is_accepted else "none"
        self.is_accepted = is_accepted
        self.has_joined |= is_accepted

    def stop(self):
        self.is_running = False

    def targets(self):
        state = "established" if self.is_accepted and self.name != self.original else "failed"
        state = state if self.is_reachable else "retrying"
        return [{"given": True, "state": state, "address": PEER, "nickname": "", "reason": ""}]

    def report(self):
        conflict = {"id": "identity-conflict", "about": self.name}
        return {
            "name": self.name,
            "interface": "",
            "peers": [{"name": self.name}] + [{"name": "other"}] * self.has_joined,
            "troubles": [conflict] * (self.name == self.original),
        }

    def call(self, _method, route, *_):
        if route == "/v1/ipam":
            return {"range": self.range, "owners": ["other"]}
        if route != "/v1/members":
            raise ApiError("no such route")
        return {
            "locked": self.role != "none",
            "owner": OWNER,
            "role": self.role,
            "ephemeral": self.is_ephemeral,
            "members": [{"role": self.role, "state": "self"}, {"role": "member"}],
            "invitations": [],
        }

    def create_client(self, _path):
        client = mock.Mock(Client, answers=self.is_running)
        client.reload.return_value = {"unchanged": []}
        for name in ("targets", "report", "call"):
            effect = getattr(self, name) if self.is_running else ApiError("no node")
            getattr(client, name).side_effect = effect
        return client


@pytest.fixture
def node(monkeypatch, tmp_path):
    node = FakeNode()
    for name, path in list(vars(paths).items()):
        if isinstance(path, Path):
            monkeypatch.setattr(paths, name, tmp_path / path.relative_to("/"))
    for name in ("BUNDLE_DIR", "_STAGING_DIR", "_BACKUP_DIR"):
        monkeypatch.setattr(bundle, name, tmp_path / getattr(bundle, name).relative_to("/"))
    for directory in (paths.SETTINGS_DIR, paths.STATE_DIR.parent):
        directory.mkdir(parents=True)
    paths.MACHINE_ID.write_text("first\n")
    monkeypatch.setitem(secret_input._SECRET_FILES, "password-file", paths.PASSWORD)
    for module in (identity, installer, keep_open, membership, summary, uninstaller):
        monkeypatch.setattr(module, "Client", node.create_client)
    for module in (installer, uninstaller):
        monkeypatch.setattr(module, "detect_service", lambda: node)
    monkeypatch.setattr(installer, "Bundle", mock.Mock())
    monkeypatch.setattr(installer, "find_other_build", lambda: None)
    monkeypatch.setattr(installer, "list_dependencies", lambda _limit: [])
    local = [LocalNetwork(ip_network("10.40.0.0/24"), "eth0")]
    monkeypatch.setattr(installer, "list_local_networks", lambda *_: local)
    monkeypatch.setattr(identity, "clean_up_peer", mock.Mock())
    monkeypatch.setattr(summary, "_CONNECT_TIMEOUT_S", 0.0)
    return node


def install(*arguments, stdin="", new_identity=False, **variables):
    (file := paths.SETTINGS_DIR.with_name("stdin")).write_text(stdin)
    with (
        file.open() as stream,
        mock.patch("sys.stdin", stream),
        mock.patch.dict(os.environ, variables, clear=True),
    ):
        return installer.install(arguments, [], mock.Mock(), quiet=True, new_identity=new_identity)


@pytest.mark.parametrize("has_leftover", [False, True])
def test_upgrade_deletes_no_copy_of_the_program_while_the_node_is_down(
    node, monkeypatch, has_leftover
):
    def delete(path):
        was_running.append(node.is_running)
        path.rmdir()

    install()
    for directory in (bundle.BUNDLE_DIR, bundle._STAGING_DIR, *[bundle._BACKUP_DIR] * has_leftover):
        directory.mkdir(parents=True)
    was_running = []
    monkeypatch.setattr(bundle, "shutil", mock.Mock(rmtree=delete))
    installer.Bundle.return_value = mock.Mock(is_installed=False, activate=bundle.Bundle().activate)
    install()
    assert was_running == [True] * (1 + has_leftover)
    assert list(bundle.BUNDLE_DIR.parent.iterdir()) == [bundle.BUNDLE_DIR]


def test_a_refused_host_fails_and_takes_a_corrected_password(node):
    with pytest.raises(ApiError):
        install(PEER, stdin="wrong")
    install(PEER, stdin="right")
    assert node.is_accepted


@pytest.mark.parametrize(
    ("secret", "is_reachable"), [("wrong", True), ("wrong", False), (TOKEN, True)], ids=range(3)
)
def test_an_unverified_secret_does_not_replace_a_working_one(node, secret, is_reachable):
    install(PEER, stdin="right")
    settings = paths.SETTINGS.read_text()
    node.is_reachable, node.accepts_token = is_reachable, False
    with pytest.raises(ApiError):
        install("192.0.2.9", stdin=secret)
    assert (node.is_running, node.is_accepted) == (True, True)
    assert (paths.SETTINGS.read_text(), read_owner(paths.STATE_DIR)) == (settings, None)


def test_a_password_option_without_a_peer_changes_the_password(node):
    install(PEER, stdin="right")
    assert install("--password-file=-", stdin="new\n")["warnings"]
    assert paths.PASSWORD.read_text() == "new\n"
    assert not install(f"--password-file={paths.get_backup_path(paths.PASSWORD)}")["warnings"]
    assert node.is_accepted


@pytest.mark.parametrize("peers", [[], [PEER]], ids=["script line", "join"])
def test_any_other_password_option_is_verified(node, monkeypatch, peers):
    install(PEER, stdin="right")
    monkeypatch.setattr(secret_input, "is_stdin_a_script", lambda: not peers)
    with pytest.raises(ApiError):
        install(*peers, "--password-file=-", stdin="echo finished\n")
    assert node.is_accepted


@pytest.mark.usefixtures("node")
def test_a_first_host_warns_about_other_input_and_generates_its_password():
    assert install(stdin="next-host\n")["warnings"]
    assert "next-host" not in paths.PASSWORD.read_text()


@pytest.mark.parametrize("variables", [{"MESHNET_TOKEN": TOKEN}, {"MESHNET_PASSWORD": "right"}])
def test_a_secret_variable_is_obeyed_and_any_other_is_reported(node, variables):
    [warning] = install(PEER, MESHNET_MTU="1300", **variables)["warnings"]
    assert ("MESHNET_MTU" in warning, node.is_accepted) == (True, True)


@pytest.mark.parametrize("source", ["stdin", "MESHNET_TOKEN"])
def test_a_token_without_an_address_founds_nothing(node, source):
    with pytest.raises(ConfigError):
        install(**{source: TOKEN})
    assert not any(paths.SETTINGS_DIR.iterdir())


@pytest.mark.parametrize("is_ephemeral", [False, True])
def test_only_an_ephemeral_member_keeps_its_token(node, is_ephemeral):
    node.is_ephemeral = is_ephemeral
    install(PEER, "--token-file=-", stdin=f"echo {TOKEN} | meshnet install {PEER}")
    assert (node.role, paths.TOKEN.exists()) == ("member", is_ephemeral)


def test_a_joining_host_fails_only_if_the_actual_range_overlaps_its_network(node):
    install(PEER, stdin="right")
    node.range = "10.40.0.0/16"
    with pytest.raises(ConfigError, match=node.range):
        install(PEER)


def test_network_manager_is_configured_only_where_it_is_installed(node):
    assert str(paths.NETWORK_MANAGER) not in install(PEER, stdin="right")["changed"]
    paths.NETWORK_MANAGER.parent.parent.mkdir()
    install()
    assert "interface-name:meshbr0" in paths.NETWORK_MANAGER.read_text()


@pytest.mark.parametrize("secret", ["right", TOKEN], ids=["password", "token"])
@pytest.mark.parametrize("is_explicit", [False, True])
def test_a_clone_gets_its_own_identity_and_derived_address(node, secret, is_explicit):
    install(PEER, "--address=10.0.0.0/8", stdin=secret)
    seed, settings = read_seed(paths.STATE_DIR), parse_settings(paths.SETTINGS.read_text())
    node.original = node.name
    if not is_explicit:
        paths.MACHINE_ID.write_text("second\n")
    install(PEER, stdin=secret, new_identity=is_explicit)
    assert node.name != node.original
    assert read_seed(paths.STATE_DIR / "former.state") == seed
    assert parse_settings(paths.SETTINGS.read_text())["address"] != settings["address"]
    assert not identity.has_moved()


def test_a_restored_host_keeps_its_identity_and_is_warned_once(node):
    install(PEER, stdin="right")
    seed = read_seed(paths.STATE_DIR)
    paths.MACHINE_ID.write_text("second\n")
    assert [len(install()["warnings"]) for _ in range(2)] == [1, 0]
    assert read_seed(paths.STATE_DIR) == seed


@pytest.mark.parametrize("machine_id", ["first", "second"])
def test_a_released_host_rejoins_without_an_error_or_a_warning(node, monkeypatch, machine_id):
    def list_targets_and_rejoin():
        if node.name != former:
            return FakeNode.targets(node)
        identity.renew_after_release(paths.STATE_DIR)
        node.start()
        return [node.targets()[0] | {"state": "failed", "reason": JoinRefusal.EVICTED.text}]

    node.is_ephemeral = True
    install(PEER, "--address=10.0.0.1/8", stdin=TOKEN)
    paths.MACHINE_ID.write_text(machine_id)
    monkeypatch.setattr(summary, "_CONNECT_TIMEOUT_S", 30.0)
    former, node.targets = node.name, list_targets_and_rejoin
    assert not install(PEER)["warnings"]


def test_a_migrated_host_keeps_its_identity_although_it_was_refused_earlier(node):
    install(PEER, stdin="right")
    seed = read_seed(paths.STATE_DIR)
    paths.MACHINE_ID.write_text("second\n")
    node.original = node.name  # The original has stopped since, which only a new dial reveals.
    node.start = lambda: vars(node).update(original="", is_running=True)
    install()
    assert read_seed(paths.STATE_DIR) == seed


def test_an_original_with_a_new_machine_id_keeps_its_identity_when_it_meets_its_clone(node):
    install(PEER, stdin="right")
    seed = read_seed(paths.STATE_DIR)
    paths.MACHINE_ID.write_text("second\n")
    report = node.report() | {"troubles": [{"id": "identity-conflict", "about": "192.0.2.7"}]}
    node.report = lambda: report
    install()
    assert read_seed(paths.STATE_DIR) == seed


@pytest.mark.parametrize("has_record", [False, True])
def test_a_conflict_without_a_changed_machine_id_renews_nothing(node, has_record):
    install(PEER, stdin="right")
    node.original = node.name
    if not has_record:
        (paths.STATE_DIR / "machine-id/snapshot").unlink()
    with pytest.raises(ApiError):
        install()
    assert node.name == node.original


@pytest.mark.parametrize(
    ("secret", "address"), [(TOKEN, "auto"), ("right", "10.0.0.7/8")], ids=["token", "address"]
)
def test_an_identity_is_kept_if_a_new_one_could_not_join(node, secret, address):
    install(PEER, f"--address={address}", stdin=secret)
    seed = read_seed(paths.STATE_DIR)
    with pytest.raises(ConfigError):
        install(new_identity=True)
    assert (node.is_running, read_seed(paths.STATE_DIR)) == (True, seed)


@pytest.mark.parametrize("is_running", [False, True])
def test_the_only_admin_is_warned_and_may_cancel_its_uninstall(node, monkeypatch, is_running):
    install(PEER, stdin=TOKEN)
    node.role, node.is_running, lines = "admin", is_running, []
    monkeypatch.setattr(uninstaller, "_list_bridges", dict)
    monkeypatch.setattr(uninstaller, "_find_docker_networks", lambda _echo: ([], False))
    monkeypatch.setattr(uninstaller, "is_package_being_removed", lambda: pytest.fail("not asked"))
    cancel = mock.Mock(side_effect=ConfigError("cancelled"))
    with pytest.raises(ConfigError):
        uninstaller.uninstall(keep_state=False, purge=False, echo=lines.append, confirm=cancel)
    assert ("meshnet promote" in "".join(lines), node.is_running) == (True, is_running)


def read_settings():
    return parse_settings(paths.SETTINGS.read_text())


def test_open_replaces_the_password_until_the_host_gets_one(node):
    install("--open")
    assert (read_settings()["open"], paths.PASSWORD.exists()) == (True, False)
    install(PEER, stdin="right")
    assert "open" not in read_settings()
    with pytest.raises(ConfigError):
        install("--open")


@pytest.mark.parametrize("is_former", [True, False])
def test_only_an_installation_of_the_last_release_stays_open(node, is_former):
    package = paths.BUNDLE_DIR / "lib/python3.11/site-packages/meshnet/node/install"
    package.mkdir(parents=True)
    if not is_former:
        (package / "keep_open.py").touch()
    paths.SETTINGS.write_text("")
    install()
    assert ("open" in read_settings()) == is_former


@pytest.mark.parametrize("is_terminal", [True, False])
def test_the_password_is_printed_only_to_a_terminal(node, monkeypatch, is_terminal):
    monkeypatch.setattr(summary, "_get_advertised_address", lambda: PEER)
    monkeypatch.setattr("sys.stdout", mock.Mock(isatty=lambda: is_terminal))
    monkeypatch.setattr("sys.stdin", None)
    for arguments in (["--no-tap"], []):  # A new mesh, and then a run that changes nothing.
        lines = []
        result = installer.install(arguments, ["meshnet"], lines.append)
        password = paths.PASSWORD.read_text().strip()
        assert (password in str(lines), password in str(result)) == (is_terminal, is_terminal)
        assert ("meshnet join-command" in str(lines)) != is_terminal
