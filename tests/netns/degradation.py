"""A host that uses many kernel features at once, for tests in which some of them are missing."""

import json
import shutil

from meshnet.cli.lab.hosts import Underlay
from netns.attaching import AUTO
from netns.balancing import PORTS, UdpFlow, start_backend
from netns.policies import attach_labelled, post_policy
from netns.probes import TIMEOUT_S, Prober, list_probes
from netns.tools import MESHNET, wait_until

POLICY = '[db]\nselect = "service=db"\naccept = [{ from = "service=api" }]\n'
USES = frozenset(("isolation", "egress", "policy", "guards", "services"))
BASIC_PROGRAMS = ("ip", "env", "nsenter", "unshare", "setpriv", "sleep", "cat", "sh", "sysctl")
"""What a site needs on a PATH that lacks `nft`."""


class RejectingNft:
    """Puts an `nft` on the PATH that fails like a kernel for the scripts that match a pattern."""

    def __init__(self, directory, monkeypatch, pattern):
        self._patterns, wrapper = directory / "rejected", directory / "nft"
        wrapper.write_text(
            f'#!/bin/sh\ncase "$*" in *"-f -") ;; *) exec {shutil.which("nft")} "$@" ;; esac\n'
            f'script=$(cat)\nif printf %s "$script" | grep -qEf {self._patterns}; then\n'
            "echo 'Error: Could not process rule: Operation not supported' >&2; exit 1; fi\n"
            f'printf "%s\\n" "$script" | {shutil.which("nft")} "$@"\n'
        )
        wrapper.chmod(0o755)
        self._patterns.write_text(pattern)
        monkeypatch.setenv("PATH", str(directory), prepend=":")

    def accept_all(self):
        self._patterns.write_text("")


class Scenario:
    """A node with a policy that selects ``db``. The site needs a second host, as the outside."""

    def __init__(self, site, *options):
        self.site, self.host = site, site.host(1, *AUTO, *options)
        self.prober = site.enter_context(Prober())
        self.db, self.api = self.attach("db"), self.attach("api")
        self.state = post_policy(self.host, POLICY)["hosts"][0]["state"]
        self.web = self.attach("web")
        self.allowed = list_probes(self.api, self.db)
        self.refused = list_probes(self.web, self.db)
        self.unrelated = list_probes(self.web, self.api)

    def attach(self, service):
        return attach_labelled(self.host, self.site.box(), service=service)

    def expect_policy(self, *, is_enforced):
        """Check that a selected container is filtered or else blocked, even a new one."""
        late = self.attach("db")
        allowed = self.allowed + list_probes(self.api, late)
        refused = self.refused + list_probes(self.web, late)
        if is_enforced:
            self.prober.check(allowed + self.unrelated, refused)
        else:
            self.prober.check(self.unrelated, allowed + refused + list_probes(self.db, self.web))

    def expect(self, lost, *options):
        """Check that only the ``lost`` of the `USES` are out of order, and the troubles' texts."""
        assert self.state == ("blocked" if "policy" in lost else "in-force")
        self.expect_policy(is_enforced="policy" not in lost)
        if "egress" not in lost:
            assert self.web.reaches(Underlay.ipv4(2))
        start_backend(self.site, self.host, self.site.box(), "shop")
        for name, more in {"plain": {}, "sticky": {"affinity": True}}.items():
            self.host.call_api(
                "POST", "services/create", name=name, ports=PORTS, select=["role=shop"], **more
            )
            [vip, _] = self.host.call_api("GET", "services/show", name=name)["service"]["addresses"]
            if "services" not in lost:
                with UdpFlow(self.web, vip) as flow:
                    flow.wait_for("shop")
        troubles = {
            "isolation": "overlay-exposed",
            "egress": "no-way-out",
            "policy": "policy-containers-blocked",
            "guards": "policy-guards-missing",
            "services": "services-not-balanced",
        }
        for use in lost:
            self.host.trouble(troubles[use])
        assert {troubles[use] for use in USES.difference(lost)}.isdisjoint(self.host.troubles())
        for option in options:
            wait_until(lambda o=option: o in self.read_troubles(), TIMEOUT_S, f"{option} is named")
        assert "install nftables" not in self.read_troubles().lower()

    def read_troubles(self):
        return json.dumps(self.host.report()["troubles"])


def check_host(namespace, *prefix):
    """Run `meshnet check-host`; return its report, with the ids of the ``missing`` features."""
    result = namespace.run(*prefix, *MESHNET, "check-host", "--json")
    report = json.loads(result.stdout)
    assert result.returncode == bool(report["errors"]), result.stderr
    return report | {"missing": {r["id"] for r in report["features"] if r["available"] is False}}
