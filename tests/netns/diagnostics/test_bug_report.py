"""`meshnet report --bundle` describes a real node, and contains none of its secrets."""

import base64
import io
import json
import os
import re
import signal
import tarfile
import tempfile
from pathlib import Path

import pytest

from meshnet.wire.identity import Identity, psk_of_password
from meshnet.wire.tokens import derive_roster_psk, parse_token
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.tools import wait_until
from support.matrix import deep_only

PASSWORDS = [f"password-{os.urandom(8).hex()}" for _ in range(3)]
KEY = os.urandom(32)
SERVICE_ACCOUNT_TOKEN = os.urandom(24).hex()
# The capability lets the user read a checkout and an interpreter in root's directories.
AS_USER = (
    "setpriv --reuid=54321 --regid=54321 --clear-groups "
    "--inh-caps=+dac_read_search --ambient-caps=+dac_read_search"
)


class Scene:
    """A locked mesh of an admin and a member, which has every kind of secret in every source."""

    def __init__(self, site):
        site.variables[1] = (f"MESHNET_PASSWORD={PASSWORDS[0]}",)
        self.admin = site.host(1, *AUTO)
        self.recovery_key = self.admin.run_json("lock")["recovery_key"]
        self.tokens = [self.admin.run_json("invite")["token"] for _ in range(3)]
        password_file = self._write(site, "password", PASSWORDS[1])
        key_file = self._write(site, "key", base64.b64encode(KEY).decode())
        token_file = self._write(site, "token", self.tokens[0])
        config = self._write(
            site,
            "meshnet.toml",
            f'password = "{PASSWORDS[0]}"  # formerly {PASSWORDS[2]}\ntoken = "{self.tokens[1]}"\n'
            f'password-file = "{password_file}"\nkey-file = "{key_file}"\n'
            'view = "127.0.0.1:6790"\nlog-level = "debug"\n',
        )
        site.variables[2] = (f"MESHNET_TOKEN={self.tokens[2]}",)
        options = ("--config", str(config), "--token-file", str(token_file))
        self.member = site.host(2, *AUTO, *options, target=1)
        self.member.address()
        self.view_url = wait_until(
            lambda: self.member.call_api("GET", "view")["address"], 30, "the live view"
        )
        self.shell = site.bare_host(2)
        account = "/run/secrets/kubernetes.io/serviceaccount"
        self.shell.check_output(
            f"mkdir -p /etc/meshnet {account} && echo {SERVICE_ACCOUNT_TOKEN} > {account}/token && "
            f"cp {config} {password_file} {key_file} {token_file} /etc/meshnet && "
            f"ln -s {self.member.directory}/state /var/lib/meshnet && "
            f"ln -s {self.member.log} /var/log/meshnet.log"
        )

    @staticmethod
    def _write(site, name, text):
        (path := site.directory / name).touch(0o600)
        path.write_text(text)
        return path

    def list_secrets(self):
        texts = [*PASSWORDS, *self.tokens, self.recovery_key, SERVICE_ACCOUNT_TOKEN]
        secrets = [KEY, *(text.encode() for text in texts)]
        secrets += [psk_of_password(each, "meshnet") for each in PASSWORDS[:2]]
        secrets.append(base64.b32decode(self.recovery_key.rpartition("-")[2], casefold=True)[:32])
        for token in map(parse_token, self.tokens):
            secrets += [token.seed, token.owner, derive_roster_psk(token.owner)]
        secrets.append(bytes.fromhex(self.view_url.partition("token=")[2]))
        for host in (self.admin, self.member):
            seed = bytes.fromhex((host.directory / "state/identity").read_text())
            secrets += [seed, Identity.of_seed(seed).static.secret]
        # Only a kernel with ESP has these.
        states = self.shell.run("ip xfrm state").stdout
        return secrets + [bytes.fromhex(key) for key in re.findall(r"0x(\w{32,})", states)]

    def collect(self, prefix="", api=None):
        """Run the command on the member; return the parts' statuses, and the unpacked files."""
        variables = f"MESHNET_PASSWORD={PASSWORDS[2]} MESHNET_TOKEN={self.tokens[2]}"
        with tempfile.TemporaryDirectory() as directory:
            Path(directory).chmod(0o777)
            file = Path(directory, "bundle.tar.gz")
            options = f"--bundle {file} --api {api or self.member.api}"
            self.shell.check_output(f"{variables} {prefix} {COMMAND} report {options}")
            assert file.stat().st_mode & 0o777 == 0o600
            with tarfile.open(fileobj=io.BytesIO(file.read_bytes())) as archive:
                files = {m.name.partition("/")[2]: archive.extractfile(m).read() for m in archive}
        forms = [form for secret in self.list_secrets() for form in list_forms(secret)]
        for name, content in files.items():
            assert [form for form in forms if form.lower() in content.lower()] == [], name
        return json.loads(files["index.json"]), files


def list_forms(secret):
    """Return a secret's encodings, without the characters that adjacent bytes would change."""
    forms = [secret, repr(secret)[2:-1].encode(), secret.hex().encode()]
    for encode in (base64.b64encode, base64.urlsafe_b64encode, base64.b32encode):
        forms += [encode(secret[offset:])[:-8] for offset in range(5)]
    return forms


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("b"), 2) as site:
        yield Scene(site)


def test_bundle_describes_the_node_without_its_secrets(scene):
    statuses, files = scene.collect()
    assert statuses["policies.txt"] == statuses["services.txt"] == "ok"
    report = json.loads(files["report.json"])
    assert report["name"] == scene.member.report()["name"]
    assert report["name"].encode() in files["status.txt"]
    assert json.loads(files["configuration.json"])["settings"]["log-level"] == "debug"
    assert os.uname().release.encode() in files["check-host.txt"]
    assert any(b"PyNaCl" in line for line in files["versions.json"].splitlines())
    assert b"node started" in files["log.txt"]
    assert b"meshbr0" in files["devices.txt"]
    assert b"meshbr0" in files["routes.txt"]
    assert any(b"chain" in files[name] for name in files if name.startswith("nftables/"))


def test_bundle_needs_neither_a_node_nor_root_nor_ip(scene):
    hide_ip = 'mount --bind /dev/null "$(command -v ip)" && exec "$@"'
    prefix = f"unshare --mount sh -c '{hide_ip}' sh {AS_USER}"
    statuses, files = scene.collect(prefix, api="/run/absent.sock")
    for name in ("report.json", "devices.txt", "nftables.txt"):
        assert statuses[name].startswith("unavailable: ")
    assert b"meshbr0" in files["netlink.txt"]
    assert b"vxlan" in files["check-host.txt"]


@deep_only
def test_bundle_of_an_admin_has_none_of_the_secrets_that_it_issued(scene):
    scene.shell.check_output(f"ln -sf {scene.admin.log} /var/log/meshnet.log")
    try:
        _, files = scene.collect(api=scene.admin.api)
    finally:
        scene.shell.check_output(f"ln -sf {scene.member.log} /var/log/meshnet.log")
    assert json.loads(files["report.json"])["name"] == scene.admin.report()["name"]


@deep_only
def test_bundle_is_written_while_the_node_hangs(scene):
    scene.member.process.send_signal(signal.SIGSTOP)
    try:
        statuses, _ = scene.collect()
    finally:
        scene.member.process.send_signal(signal.SIGCONT)
    assert statuses["report.json"].startswith("unavailable: ")
    assert statuses["devices.txt"] == statuses["log.txt"] == "ok"
