"""The policy on the guest's kernel, which can lack br_netfilter and has no inet family."""

import subprocess
from pathlib import Path

from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.policies import attach_labelled
from netns.fixtures.probes import Prober, list_probes

POLICY = '[db]\nselect = "service=db"\naccept = [{ from = "service=api" }]\n'
BLOCKED = "policy-containers-blocked"


def test_selected_containers_are_blocked_on_a_kernel_that_cannot_filter_them(tmp_path):
    assert not Path("/sys/module/br_netfilter").exists()
    # The guest's root file system is an overlay that vanishes with it.
    (blacklist := Path("/etc/modprobe.d/meshnet-test.conf")).parent.mkdir(exist_ok=True)
    with Site(tmp_path, hosts=1) as site:
        # The module would filter the bridges of all later tests in this guest.
        site.callback(subprocess.run, ["modprobe", "-r", "br_netfilter"], check=True)
        site.callback(blacklist.unlink, missing_ok=True)
        blacklist.write_text("install br_netfilter /bin/false\n")
        host, prober = site.host(1, *AUTO, "--fastpath", "off"), site.enter_context(Prober())
        db, api, web = (attach_labelled(host, site.box(), service=s) for s in ("db", "api", "web"))
        selected = list_probes(api, db) + list_probes(web, db) + list_probes(db, web)
        unrelated = list_probes(web, api)
        (path := tmp_path / "policy.toml").write_text(POLICY)
        assert host.run_cli("policy", "apply", path).returncode != 0
        prober.expect(unrelated, selected)
        assert "inet" in host.trouble(BLOCKED)["text"]
        assert not Path("/sys/module/br_netfilter").exists()

        blacklist.unlink()
        subprocess.run(["modprobe", "br_netfilter"], check=True)
        host.call_api("POST", "firewall/check")
        prober.check(unrelated, selected)

        host.run_cli("policy", "rm", "db")
        prober.expect(unrelated + selected)
