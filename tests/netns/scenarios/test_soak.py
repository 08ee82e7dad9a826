"""Five hosts run the Debian package under churn and faults, and their resource use levels off.

SOAK_MINUTES sets the duration, by default 30. With ``-s``, the test prints the measurements.
"""

import contextlib
import itertools
import json
import os
import statistics
import time
from collections import defaultdict
from functools import partial

import pytest

from meshnet.client import Client
from meshnet.core.switch.switch import MAC_AGE_S
from meshnet.errors import ApiError
from meshnet.store.journal import COMPACTION_FACTOR, MIN_COMPACTION_BYTES
from netns.fixtures.attaching import Box, Site
from netns.fixtures.bare_host import parse_join_commands
from netns.fixtures.debian import DebianHost, require_root
from netns.fixtures.standing import CONTINUES, Route, Standing
from netns.fixtures.tools import wait_until
from support.checkout import Checkout
from support.matrix import search_only

pytestmark = search_only

DURATION_S = 60 * float(os.environ.get("SOAK_MINUTES", "30"))
RELEASE, HOSTS = 13, 5
ROUND_S = 20
MIN_ROUNDS = 9
# Longer than failure detection, but shorter than the outage that resets a VIP's connections.
PARTITION_S = 6
# The growth from the middle to the last third of the run that counts as noise. Bounded caches and
# Python's free lists are still filling then, which adds 800 to 950 KiB of memory in a run of 30
# minutes. A leak of 20 KiB in each round takes that over the limit.
MAX_GROWTH = {"memory_kib": 1350, "snapshot_bytes": 4096, "log_lines_per_round": 10}
# For all other counts. A leak of one item in each round exceeds it, even in the shortest run.
MAX_COUNT_GROWTH = 2
# A journal is compacted after the append that takes it over its limit.
MAX_APPEND_BYTES = 65536
# A selector with these labels matches no container, and nearly fills a policy's record.
FILLER_LABELS, FILLER_LABEL_BYTES = 50, 250
JOB_VIP = "10.47.255.1"
POLICY = """
[server]
select = "name=server"
accept = [{{ ports = [7000, "7000/udp", {port}] }}]
[job]
select = "name={name}"
accept = [{{ from = "name=client-2", ports = [{port}] }}]
"""


class Soak:
    """The hosts, the steps of a round, and the measurements after each round."""

    def __init__(self, site, hosts):
        self.site, self.hosts = site, hosts
        self.series = defaultdict(list)
        self._log_lines = dict.fromkeys(hosts, 0)

    def deploy(self, round_):
        """Run a job with two containers, a service and a policy, and then remove them all.

        Containers have new names in each round, whereas the service and the policy recur, and so
        must reuse their tombstones.
        """
        one, other = (self.hosts[(round_ + step) % HOSTS + 1] for step in (0, 1))
        creator, remover = self.hosts[2], self.hosts[4]
        with contextlib.closing(Box()) as server, contextlib.closing(Box()) as client:
            address = one.attach(server, f"web-{round_}")
            other.attach(client, f"worker-{round_}")
            create = f"meshnet service create job --port 80 --select name=web-{round_}"
            creator.check_output(f"{create} --address {JOB_VIP}")
            policy = POLICY.format(name=f"web-{round_}", port=8000 + round_)
            creator.check_output(f"echo '{policy}' | meshnet policy apply --timeout 45 -")
            assert client.reaches(address, within_s=30)
            lookup = f"ip netns exec worker-{round_} getent ahostsv4 web-{round_}"
            wait_until(lambda: address in other.run(lookup).stdout, 30, "the name", poll_s=0.5)
            remover.check_output("meshnet service rm job && meshnet policy rm --timeout 45 job")
        one.check_output(f"ip netns delete web-{round_}")
        other.check_output(f"ip netns delete worker-{round_}")

    def inject_fault(self, round_):
        """Partition a host, or restart or kill a node. Nodes 1 to 3 keep running, to show leaks."""
        turn, kind = divmod(round_, 3)
        if kind == 0:
            self.site.underlay.cut(turn % HOSTS + 1)
            time.sleep(PARTITION_S)
            self.site.underlay.heal()
        elif kind == 1:
            self.hosts[4].check_output("systemctl restart meshnet")
        else:
            pid = self.hosts[5].get_property("MainPID")
            self.hosts[5].check_output(f"kill -9 {pid}")
            wait_until(
                lambda: self.hosts[5].get_property("MainPID") not in (pid, "0"),
                60,
                "systemd to restart the node",
                poll_s=0.5,
            )

    def find_converged_reports(self):
        """Return the hosts' reports if all are connected, and agree on the replicated state."""
        with contextlib.suppress(ApiError):
            reports = {number: Client(host.api).report() for number, host in self.hosts.items()}
            digests = {
                frozenset((row["name"], row["digest"]) for row in report["channels"])
                for report in reports.values()
            }
            reachable = [peer["reachable"] for each in reports.values() for peer in each["peers"]]
            is_ready = all(report["ready"] for report in reports.values())
            if is_ready and len(digests) == 1 and reachable == [True] * HOSTS**2:
                return reports
        return None

    def measure(self):
        reports = wait_until(self.find_converged_reports, 120, "convergence", poll_s=0.5)
        # The entries of a channel include its tombstones, and the live ones are the same each time.
        for row in reports[1]["channels"]:
            self.series["entries", row["name"]].append(row["entries"])
        for number, host in self.hosts.items():
            lines = host.read_log().count("\n")
            values = measure_processes(host) | measure_kernel(host) | measure_journals(host)
            values["log_lines_per_round"] = lines - self._log_lines[number]
            self._log_lines[number] = lines
            for quantity, value in values.items():
                self.series[quantity, f"host {number}"].append(value)

    def force_compaction(self):
        """Write more than a state journal may hold, which the rounds alone would take hours to do.

        Call this after the last measurement, because the memory that it frees could hide a leak.
        """
        client = Client(self.hosts[2].api)
        for number in range(3 * MIN_COMPACTION_BYTES // (2 * FILLER_LABELS * FILLER_LABEL_BYTES)):
            value = str(number).zfill(FILLER_LABEL_BYTES)
            selector = ",".join(f"filler{label}={value}" for label in range(FILLER_LABELS))
            content = f'[job]\nselect = "{selector}"\naccept = []\n'
            client.call("POST", "/v1/policy/apply", {"content": content, "timeout_s": 45})
        wait_until(self.find_converged_reports, 120, "convergence", poll_s=0.5)

    def find_growth(self):
        """Print all measurements, and return those that still grow in the last third of the run."""
        growing = {}
        for (quantity, subject), values in sorted(self.series.items()):
            third = len(values) // 3
            parts = values[:third], values[-2 * third : -third], values[-third:]
            first, middle, last = map(statistics.median, parts)
            print(f"{quantity:20} {subject:20} {first:10.0f} {middle:10.0f} {last:10.0f}")
            # A journal grows until it is compacted, which `measure_journals` checks. The first
            # compaction creates the snapshot.
            if quantity == "journal_bytes" or (quantity == "snapshot_bytes" and not middle):
                continue
            # The MAC table grows until its first entries expire, and then varies around a peak.
            if subject == "macs" and third * ROUND_S < MAC_AGE_S:
                continue
            before = max(values[:-third]) if subject == "macs" else middle
            if last - before > MAX_GROWTH.get(quantity, MAX_COUNT_GROWTH):
                growing[quantity, subject] = values
        return growing


def measure_processes(host):
    """Return the totals over the node and its helper processes."""
    totals = {"processes": 0, "memory_kib": 0, "descriptors": 0}
    group = host.locate("/sys/fs/cgroup/system.slice/meshnet.service/cgroup.procs")
    for pid in group.read_text().split():  # The kernel lists the PIDs of the reader's namespace.
        with contextlib.suppress(OSError, IndexError):  # A call of nft has ended.
            with open(f"/proc/{pid}/status") as status:  # noqa: PTH123
                totals["memory_kib"] += int(status.read().split("RssAnon:")[1].split()[0])
            totals["descriptors"] += len(os.listdir(f"/proc/{pid}/fd"))  # noqa: PTH208
            totals["processes"] += 1
    return totals


def measure_kernel(host):
    objects = json.loads(host.check_output("nft --json list ruleset"))["nftables"]
    # The packet path fills the sets whose elements expire.
    sets = [each.get("set") or each.get("map") or {} for each in objects]
    static = [each for each in sets if "timeout" not in each.get("flags", ())]
    routing = "ip -oneline link; ip rule; ip route show table all; ip -6 route show table all"
    return {
        "rules": len(objects),
        "set_elements": sum(len(each.get("elem", ())) for each in static),
        "devices_and_routes": host.check_output(routing).count("\n"),
    }


def measure_journals(host):
    """Return the total sizes of the state's files, and assert that no journal misses compaction."""
    totals = {"journal_bytes": 0, "snapshot_bytes": 0}
    for journal in host.locate("/var/lib/meshnet").rglob("journal"):
        snapshot = journal.with_name("snapshot")
        size, snapshot_size = journal.stat().st_size, 0
        with contextlib.suppress(FileNotFoundError):
            snapshot_size = snapshot.stat().st_size
        limit = max(MIN_COMPACTION_BYTES, COMPACTION_FACTOR * snapshot_size)
        assert size <= limit + MAX_APPEND_BYTES, journal
        totals["journal_bytes"] += size
        totals["snapshot_bytes"] += snapshot_size
    return totals


def install_hosts(site):
    """Install the package once, and boot all hosts from that image."""
    checkout = Checkout(site.directory / "checkout")
    [package] = checkout.build(site.directory / "dist", "deb").iterdir()
    image = site.directory / "image"
    with contextlib.closing(DebianHost(site.underlay.hosts[0], image, RELEASE)) as host:
        host.apt_install(package)
    kind = partial(DebianHost, release=RELEASE, layers=[image])
    hosts = {number: site.bare_host(number, kind) for number in range(1, HOSTS + 1)}
    join, _ = parse_join_commands(hosts[1].read_screen("meshnet install"))
    for number in range(2, HOSTS + 1):
        hosts[number].check_output(join)
    return hosts


@pytest.mark.timeout(DURATION_S + 1200)
def test_resource_use_levels_off_and_no_connection_breaks(scratch):
    require_root(RELEASE)
    with Site(scratch, HOSTS) as site:
        hosts = install_hosts(site)
        soak, server = Soak(site, hosts), site.box()
        clients = {number: site.box() for number in (2, 4, 5)}
        address = hosts[1].attach(server, "server")
        for number, client in clients.items():
            hosts[number].attach(client, f"client-{number}")
        create = "meshnet service create app --port 7000 --port 7000/udp --select name=server"
        hosts[3].check_output(create)
        [vip] = json.loads(hosts[3].check_output("meshnet service ls --json"))
        wait_until(soak.find_converged_reports, 120, "convergence", poll_s=0.5)
        targets = {2: address, 4: vip["addresses"][0], 5: address}
        routes = {f"host {n}": Route(clients[n], server, (targets[n], 7000), 7000) for n in clients}
        pids = [hosts[number].get_property("MainPID") for number in (1, 2, 3)]

        with Standing(routes) as standing:
            started = time.monotonic()
            for round_ in itertools.count():
                time.sleep(max(0, started + round_ * ROUND_S - time.monotonic()))
                if round_ >= MIN_ROUNDS and time.monotonic() - started >= DURATION_S:
                    break
                soak.deploy(round_)
                soak.inject_fault(round_)
                standing.expect(lambda *_: {CONTINUES})
                soak.measure()
                print(f"round {round_} ended after {time.monotonic() - started:.0f} s", flush=True)

        assert [hosts[number].get_property("MainPID") for number in (1, 2, 3)] == pids
        assert soak.find_growth() == {}
        soak.force_compaction()
        for host in hosts.values():
            assert 0 < measure_journals(host)["snapshot_bytes"] < MIN_COMPACTION_BYTES / 4
