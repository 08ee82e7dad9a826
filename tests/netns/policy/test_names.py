"""Rules for DNS names and for `internet` admit the right outside addresses, and no others."""

import os
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshnet.features.policy import LEASES_FILE
from meshnet.features.policy.name_tracker import read_leases, write_leases
from meshnet.settings.options import EXIT_REPLACED
from netns.fixtures.attaching import AUTO
from netns.fixtures.outside import PORT, UPSTREAM, Outside, connects, echoes, look_up
from netns.fixtures.policies import attach_labelled, find_enforcer, post_policy
from netns.fixtures.probes import TIMEOUT_S
from netns.fixtures.tools import assert_succeeds, tcp_connection, tcp_listener, wait_until
from support.former_release import LAST_RELEASE
from support.matrix import deep_only

pytestmark = pytest.mark.usefixtures("podman_socket")

NAME, ALIAS = "api.pay.example", "edge.cdn.example"
FIRST, SECOND, OTHER = "198.51.100.7", "198.51.100.8", "198.51.100.20"
PRIVATE, LINK_LOCAL = "192.168.7.9", "169.254.77.9"


def build_policy(*destinations):
    rules = ", ".join(f'{{ to = "{each}", ports = [{PORT}] }}' for each in destinations)
    return f'[api]\nselect = "name=api"\nconnect = [{rules}]\n'


class Scene:
    """A host with the container `api`, and the outside."""

    def __init__(self, site):
        self.outside = Outside(site)
        self.outside.route(site.underlay.hosts[0])
        self.outside.publish(NAME, FIRST, alias=ALIAS)
        self.outside.publish("other.example", OTHER)
        self.host = site.host(1, *AUTO, "--dns-upstream", UPSTREAM)
        self.api = attach_labelled(self.host, site.box(), name="api")
        self.server = self.host.address()

    def allow(self, *destinations):
        report = post_policy(self.host, build_policy(*destinations))
        assert report["is_in_force"], report
        return report

    def look_up(self, name=NAME, type_="A", **options):
        return look_up(self.api, self.server, name, type_, **options)

    def list_reached(self, *addresses):
        with ThreadPoolExecutor(len(addresses)) as pool:
            results = list(pool.map(lambda each: connects(self.api, each), addresses))
        return [each for each, is_reached in zip(addresses, results, strict=True) if is_reached]

    def wait_committed(self):
        assert self.host.call_api("POST", "policy/apply", content="")["is_in_force"]


@pytest.fixture
def scene(site):
    return Scene(site)


def test_first_packet_passes_and_the_rule_follows_the_address_behind_a_cname(scene):
    scene.outside.route_ipv6(scene.host, scene.api)
    scene.allow(NAME, "*.files.example")
    assert scene.look_up("API.Pay.Example.") == [FIRST]
    assert connects(scene.api, FIRST)
    scene.outside.publish(NAME, SECOND, "2001:db8:7::8", alias=ALIAS)
    assert scene.look_up(over_tcp=True) == [SECOND]
    assert connects(scene.api, SECOND)
    assert connects(scene.api, *scene.look_up(NAME, "AAAA"))
    scene.outside.publish("a.b.files.example", "198.51.100.9")
    assert connects(scene.api, *scene.look_up("a.b.files.example"))

    closed = {"files.example": "198.51.100.21", ALIAS: "198.51.100.22", "other.example": OTHER}
    for name, address in closed.items():
        scene.outside.publish(name, address)
        assert scene.look_up(name) == [address]
    assert scene.list_reached(FIRST, *closed.values()) == [FIRST]
    refused = scene.host.call_api("GET", "policy/refused")["flows"]
    assert {each["destination_name"]: each["destination"] for each in refused} == closed


def test_response_opens_no_address_of_the_overlay_the_link_or_the_lan(site, scene):
    scene.outside.route_ipv6(scene.host, scene.api)
    neighbour = attach_labelled(scene.host, site.box(), name="db")
    site.enter_context(tcp_listener(neighbour, "0.0.0.0", PORT))
    site.enter_context(tcp_listener(scene.host.namespace, "0.0.0.0", PORT))
    ipv4 = neighbour.address, scene.server, LINK_LOCAL, PRIVATE, OTHER
    ipv6 = "64:ff9b::a9fe:4d09", "64:ff9b::c0a8:709", "fd77::9"
    mapped = (f"::ffff:{each}" for each in ipv4[:-1])
    assert scene.list_reached(*ipv4, *ipv6) == [*ipv4, *ipv6]
    scene.allow(NAME, "*.files.example", "*.corp.example")

    scene.outside.publish("x.files.example", FIRST, "127.0.0.1", *ipv4[:-1], *ipv6, *mapped)
    scene.outside.zone["x.files.example"].append(f"unrelated.example. A {OTHER}")
    assert OTHER in scene.look_up("x.files.example")
    assert scene.look_up("x.files.example", "AAAA")
    assert scene.list_reached(FIRST, *ipv4, *ipv6) == [FIRST]
    assert "127.0.0.1" not in scene.host.namespace.run("nft", "list", "ruleset", "inet").stdout

    scene.outside.publish(NAME, *ipv4[:-1], *ipv6)
    assert scene.look_up()
    assert scene.look_up(NAME, "AAAA")
    assert scene.list_reached(*ipv4, *ipv6) == [PRIVATE, *ipv6[1:]]

    scene.host.call_api("POST", "dns/domains/add", domain="corp.example", servers=[UPSTREAM])
    scene.outside.publish("wiki.corp.example", "192.168.7.10")

    def reaches_wiki():
        return connects(scene.api, *scene.look_up("wiki.corp.example"))

    wait_until(reaches_wiki, TIMEOUT_S, "the forwarded domain's private address")


def restart_dns_server(host):
    pid = host.report()["dns"]["pid"]
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: host.report()["dns"]["pid"] not in (0, pid), TIMEOUT_S, "a new DNS server")


def restart_enforcer(host):
    os.kill(pid := find_enforcer(host), signal.SIGKILL)
    wait_until(lambda: find_enforcer(host) not in (None, pid), TIMEOUT_S, "a new enforcer")


def restart_node(host):
    assert host.stop() == 0
    host.start()


def kill_node(host):
    wait_until((host.directory / "state" / LEASES_FILE).exists, TIMEOUT_S, "the stored leases")
    host.kill()
    host.start()


def take_over(host):
    predecessor, host.options = host.process, (*host.options, "--take-over")
    host.start()
    assert predecessor.wait(TIMEOUT_S) == EXIT_REPLACED
    host.wait_up()


@deep_only(cases=["restart_enforcer", "kill_node", "take_over"])
@pytest.mark.parametrize(
    "restart", [restart_dns_server, restart_node, restart_enforcer, kill_node, take_over]
)
def test_cached_address_survives_a_restart(scene, restart):
    scene.allow(NAME)
    assert scene.look_up() == [FIRST]
    scene.outside.publish(NAME, SECOND, alias=ALIAS)
    restart(scene.host)
    scene.wait_committed()
    assert scene.list_reached(FIRST, SECOND) == [FIRST]
    assert connects(scene.api, *scene.look_up())


@deep_only
def test_expiry_cuts_no_open_connection_but_the_removal_of_the_rule_does(site, scene):
    scene.allow(NAME)
    connection = site.enter_context(tcp_connection(scene.api, *scene.look_up(), PORT))
    assert scene.host.stop() == 0
    path = scene.host.directory / "state" / LEASES_FILE
    [(lease, expires_at)] = read_leases(path).items()
    assert expires_at > time.time() + 3500
    write_leases(path, {lease: time.time() + 4}, frozenset([NAME]))
    scene.host.start()
    wait_until(lambda: not connects(scene.api, FIRST), TIMEOUT_S, "the expiry")
    assert echoes(connection)
    # A change of the policies judges all open connections again.
    assert scene.allow(NAME, "other.example")["cuts"] == []
    assert echoes(connection)
    assert [cut["destination_name"] for cut in scene.allow("other.example")["cuts"]] == [NAME]
    assert not echoes(connection)
    wait_until(lambda: not path.exists(), TIMEOUT_S, "the removal of the stored leases")


def test_later_rule_admits_an_earlier_look_up_and_keeps_its_connection(site, scene):
    connection = site.enter_context(tcp_connection(scene.api, *scene.look_up(), PORT))
    assert scene.allow(NAME)["cuts"] == []
    assert echoes(connection)
    assert connects(scene.api, FIRST)
    scene.allow("other.example")
    assert scene.look_up() == [FIRST]
    assert not connects(scene.api, FIRST)


@deep_only
def test_stopped_enforcer_delays_only_the_names_in_rules_and_denies_none(site, scene):
    scene.allow(NAME)
    assert scene.look_up("other.example") == [OTHER]
    os.kill(pid := find_enforcer(scene.host), signal.SIGSTOP)
    try:
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(scene.look_up)
            time.sleep(0.2)
            assert scene.look_up("other.example") == [OTHER]
            assert not waiting.done()
            assert waiting.result() == [FIRST]
    finally:
        os.kill(pid, signal.SIGCONT)
    wait_until(lambda: connects(scene.api, FIRST), TIMEOUT_S, "the admission")


def test_internet_admits_only_public_addresses_of_no_workload(site, scene):
    scene.outside.route_ipv6(scene.host, scene.api)
    neighbours = [
        attach_labelled(scene.host, site.box(), *addresses)
        for addresses in ([], ["203.0.113.2/24"])
    ]
    scene.api.ip("route add 203.0.113.0/24 dev ethmesh")
    neighbours[1].ip(f"route add {scene.api.address} dev ethmesh")
    for each in neighbours:
        site.enter_context(tcp_listener(each, "0.0.0.0", PORT))
    public = [FIRST, "2001:db8:7::8", "64:ff9b::c633:6407"]
    others = PRIVATE, LINK_LOCAL, "fd77::9", "64:ff9b::c0a8:709", *(n.address for n in neighbours)
    assert scene.list_reached(*public, *others) == [*public, *others]
    scene.allow("internet")
    assert scene.list_reached(*public, *others) == public
    for address in (*public, *others):
        report = scene.host.call_api(
            "GET", "policy/test", source="api", destination=address, port=PORT
        )
        assert (report["verdict"] == "allowed") == (address in public), report


@deep_only
def test_commands_use_the_name_before_and_after_its_rule_exists(scene):
    host, both = scene.host, ("api", f"{NAME}:{PORT}")

    def diagnose():
        report = host.call_api("GET", "diagnose", source=both[0], destination=both[1])
        return {each["check"]: each["status"] for each in report["checks"]}

    def list_flows():
        connects(scene.api, FIRST)
        rows = host.run_json("flows", "--from", "api", "--to", NAME)
        return {(row["outcome"], row["destination"]["name"]) for row in rows}

    scene.allow()
    assert not connects(scene.api, *scene.look_up())
    assert NAME in assert_succeeds(host.run_cli("policy", "refused", "--to", NAME))
    assert host.run_cli("policy", "test", *both).returncode == 3
    assert (diagnose()["name"], diagnose()["policy"]) == ("ok", "failed")
    wait_until(lambda: ("denied", NAME) in list_flows(), TIMEOUT_S, "the denied flow")

    suggested = host.call_api("GET", "policy/suggest")
    assert suggested["policies"]["api"]["connect"] == [{"to": NAME, "ports": [PORT]}]
    post_policy(host, suggested["toml"])
    assert connects(scene.api, FIRST)
    assert host.call_api("GET", "policy/suggest")["added_rules"] == 0
    assert f"{NAME} ({FIRST})" in assert_succeeds(host.run_cli("policy", "test", *both))
    assert host.run_cli("policy", "test", "api", f"absent.example:{PORT}").returncode == 1
    assert diagnose()["policy"] == "ok"
    with tcp_connection(scene.api, FIRST, PORT) as connection:

        def shows_traffic():
            return all(echoes(connection) for _ in range(500)) and ("ok", NAME) in list_flows()

        wait_until(shows_traffic, TIMEOUT_S, "the named flow")


@deep_only
def test_flows_keep_the_name_that_their_client_has_looked_up(site, scene):
    def list_rows():
        rows = scene.host.run_json("flows", "--from", "api")
        rows = (row for row in rows if row["port"] in (80, PORT))
        return {(row["outcome"], row["destination"]["name"]) for row in rows}

    def shows_both():
        return all(echoes(connection) for _ in range(500)) and list_rows() == expected

    scene.allow(NAME)
    scene.outside.publish(ALIAS, FIRST)
    connection = site.enter_context(tcp_connection(scene.api, *scene.look_up(), PORT))
    with pytest.raises(TimeoutError):
        tcp_connection(scene.api, FIRST, 80, 0.5)
    expected = {("ok", NAME), ("denied", NAME)}
    wait_until(shows_both, TIMEOUT_S, "the named flows")
    scene.host.call_api("GET", "policy/test", source="api", destination=ALIAS, port=PORT)
    other = attach_labelled(scene.host, site.box(), name="other")
    with tcp_connection(other, *look_up(other, scene.server, ALIAS), PORT) as second:

        def shows_other():
            is_echoed = all(echoes(second) for _ in range(500))
            return is_echoed and scene.host.run_json("flows", "--from", "other", "--to", ALIAS)

        wait_until(shows_other, TIMEOUT_S, "the other client's flow")
    assert list_rows() == expected


def test_verdict_explains_that_a_wildcard_opens_no_private_address(scene):
    def explain(name):
        ends = {"source": "api", "destination": name}
        [flow] = scene.host.call_api("GET", "policy/test", **ends, port=PORT)["flows"]
        report = scene.host.call_api("GET", "diagnose", **ends | {"destination": f"{name}:{PORT}"})
        [check] = (each for each in report["checks"] if each["check"] == "policy")
        return flow["verdict"], *("wildcard" in each["detail"] for each in (flow["source"], check))

    scene.outside.publish("lan.files.example", PRIVATE)
    scene.allow("*.files.example")
    assert explain("lan.files.example") == ("refused", True, True)
    assert explain("other.example") == ("refused", False, False)
    scene.allow("lan.files.example")
    assert explain("lan.files.example") == ("allowed", False, False)


def test_suggestion_has_only_a_name_that_the_client_itself_has_looked_up(site, scene):
    scene.allow()
    intruder = attach_labelled(scene.host, site.box())
    scene.outside.publish("planted.example", FIRST, OTHER)
    assert scene.look_up() == [FIRST]
    assert look_up(intruder, scene.server, "planted.example")
    assert scene.list_reached(FIRST, OTHER) == []
    rules = scene.host.call_api("GET", "policy/suggest")["policies"]["api"]["connect"]
    assert {each["to"] for each in rules} == {NAME, OTHER}


def test_mesh_without_a_name_in_a_rule_loads_none_of_the_modules_for_names(site):
    def list_loaded():
        names = "policy.leases", "engine.resolved", "server.reporter", "server.addresses"
        return [each for each in names if f".{each}\n" in log.read_text()]

    log = site.directory / "imports"
    (site.directory / "sitecustomize.py").write_text(
        f"import sys\nlog = open({str(log)!r}, 'a', buffering=1)\n"
        "sys.addaudithook(lambda event, args: event == 'import' and log.write(f'{args[0]}\\n'))\n"
    )
    site.variables = {1: (f"PYTHONPATH={site.directory}",)}
    scene = Scene(site)
    scene.allow(FIRST, "internet")
    assert connects(scene.api, *scene.look_up())
    assert not connects(scene.api, PRIVATE)
    assert list_loaded() == []
    scene.allow(NAME)
    assert len(list_loaded()) == 4


def test_one_round_of_suggestions_allows_both_ends_and_diagnose_names_one_policy(site):
    host = site.host(1, *AUTO)
    job, db = (attach_labelled(host, site.box(), name=each, tier="x") for each in ("job", "db"))
    site.enter_context(tcp_listener(db, "0.0.0.0", PORT))
    deny = '[all]\nselect = "kind=container"\naccept = []\nconnect = []\n'

    def find_remedy(port):
        report = host.call_api("GET", "diagnose", source="job", destination=f"db:{port}")
        return next(each["remedy"] for each in report["checks"] if each["check"] == "policy")

    post_policy(host, deny + '[tier]\nselect = "tier=x"\nconnect = []\n')
    assert not connects(job, db.address)
    suggested = host.call_api("GET", "policy/suggest")
    assert suggested["added_rules"] == 2
    host.call_api("POST", "policy/apply", content=suggested["toml"])
    assert connects(job, db.address)
    assert host.call_api("GET", "policy/suggest")["added_rules"] == 0
    assert {"all", "tier", "job"} & set(re.findall(r"\w+", find_remedy(1))) == {"job"}
    post_policy(host, deny)
    assert "all" not in re.findall(r"\w+", find_remedy(1))


@deep_only
def test_apply_refuses_the_rules_while_a_reachable_host_runs_the_last_release(site):
    one = site.host(1, *AUTO)
    two = site.host(2, *AUTO, target=1, release=site.unpack_release(LAST_RELEASE))
    wait_until(lambda: two.address() in one.get_endpoints(), TIMEOUT_S, "the other host")
    (backup := site.directory / "backup").mkdir()
    assert_succeeds(one.run_cli("export", backup))
    path = backup / "policies.toml"
    for destination in (NAME, "internet"):
        path.write_text(path.read_text().partition("[api]")[0] + build_policy(destination))
        for command in (("policy", "apply", path), ("apply", backup)):
            result = one.run_cli(*command)
            assert (result.returncode, "host-2" in result.stderr) == (1, True), result
    assert one.call_api("GET", "policy")["policies"] == []
    assert_succeeds(one.run_cli("apply", backup, "--force"))
    two.switch_release(())
    path.write_text(build_policy(NAME))
    wait_until(lambda: not one.run_cli("policy", "apply", path).returncode, TIMEOUT_S, "the apply")
