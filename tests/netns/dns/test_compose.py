"""A differential test of names: the same Compose projects on a Docker bridge and on the mesh.

Each container looks up every name. The answers are translated into containers, and must be equal
except for the differences that docs/guides/dns.md lists.
"""

import json
import re
import time

import pytest

from meshnet.cli.lab.hosts import terminate
from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.compose import find_skip_reason as find_compose_skip_reason
from netns.fixtures.docker_cluster import map_concurrently
from netns.fixtures.engines import IMAGE, RuntimeHost, find_skip_reason
from netns.fixtures.naming import find_skip_reason as find_dns_skip_reason
from support.engines import find_unpacked
from support.matrix import IS_DEEP, sample
from support.tree import ROOT

_SKIP_REASON = find_skip_reason() or find_compose_skip_reason() or find_dns_skip_reason()
pytestmark = pytest.mark.skipif(bool(_SKIP_REASON), reason=_SKIP_REASON)

_VERSIONS = ["oldest"] if find_skip_reason(needs_current=True) else ["current", "oldest"]
_MODULES = find_unpacked("compose/usr/lib/python3/dist-packages")
DEBIAN_COMPOSE = f"PYTHONPATH={_MODULES} {find_unpacked('compose/usr/bin/docker-compose')}"
# The network `mesh` is a bridge on the reference host.
PROJECTS = {
    "blog": {
        "app": {"networks": ["default", "mesh"], "links": ["db:sql"]},
        "db": {"networks": {"default": {"aliases": ["store"]}}, "hostname": "primary"},
        "sidecar": {"network_mode": "service:app"},
    },
    "shop": {
        "web": {"networks": {"mesh": {"aliases": ["www"]}}, "labels": ["meshnet.service.ports=80"]},
        "db": {"networks": ["mesh"], "hostname": "master", "container_name": "orders"},
    },
}
if IS_DEEP:
    PROJECTS["wiki"] = {
        "web": {"networks": ["inner", "mesh"], "links": ["queue:jobs"]},
        "db": {"networks": ["inner"]},
        "queue": {"networks": ["mesh"], "hostname": "broker", "domainname": "wiki.example"},
    }
NAMES = (
    "app db DB sql store primary sidecar web www master queue jobs broker broker.wiki.example "
    "absent intranet printer app.mesh db.blog_default"
)
STEPS = [
    ("shop", "run -d --name job web"),
    ("blog", "restart db"),
    ("shop", "up -d --scale web=3"),
    ("shop", "run -d --name aliased --use-aliases web"),
    ("blog", "run -d --name migration app"),
    ("blog", "up -d --no-deps --scale db=2 db"),
    ("shop", "restart"),
    ("blog", "stop db"),
    ("blog", "up -d --force-recreate"),
    ("shop", "up -d --force-recreate --scale web=1"),
    ("shop", "stop db"),
    ("shop", "run -d --name dump db"),
    ("wiki", "down"),
]
INTRANET = "192.0.2.80"
# The host's search domains have a `db` too, which must not hide any container.
UPSTREAM = (
    "dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/#/ "
    f"--host-record=intranet.corp.example,printer.lab.example,db.corp.example,{INTRANET}"
)


class ProjectHost(RuntimeHost):
    """A Docker host that runs `PROJECTS`."""

    def deploy(self, version, upstream):
        self._compose = "docker-compose" if version == "current" else DEBIAN_COMPOSE
        if version == "current":
            self.use_current_docker()
        resolv_conf = f"nameserver {upstream}\nsearch corp.example lab.example"
        self.check_output(f"echo '{resolv_conf}' > /etc/resolv.conf")
        # The containers use the host's glibc, as musl ignores search domains with Docker's ndots:0.
        self.check_output("cd /opt/root && ln -s usr/lib usr/lib64 . && tar -rf ../root.tar lib*")
        self.start("dockerd")
        self.check_output(f"docker import /opt/root.tar {IMAGE}")
        settings = self._create_network()
        common = {"image": IMAGE, "command": "busybox sleep 3000", "stop_signal": "SIGKILL"}
        common["volumes"] = ["/usr:/usr:ro"]
        networks = {"mesh": {"external": True}, "inner": {"internal": True}}
        for project, own in PROJECTS.items():
            services = {
                name: common | each | (settings if "networks" in each else {})
                for name, each in own.items()
            }
            content = json.dumps({"services": services, "networks": networks})
            (self.directory / f"{project}.yaml").write_text(content)
            self.compose(project, "up -d")

    def _create_network(self):
        """Create the shared network, and return the settings that its containers need."""
        self.check_output("docker network create mesh")
        return {}

    def compose(self, project, arguments):
        command = f"{self._compose} -p {project} -f {project}.yaml {arguments}"
        self.check_output(f"cd {self.directory} && {command}")

    def inspect_all(self):
        documents = json.loads(self.check_output("docker inspect $(docker ps -q)"))
        return {each["Name"][1:]: each for each in documents}

    def map_addresses(self, containers):
        """Return the containers to which each address leads."""
        return {
            endpoint["IPAddress"]: {name}
            for name, each in containers.items()
            for endpoint in each["NetworkSettings"]["Networks"].values()
        }

    def resolve_all(self):
        """Return the containers to which each name leads, by client and name."""
        containers, found = self.inspect_all(), {}
        targets = self.map_addresses(containers)
        for client, each in containers.items():
            # A container that has only internal networks reaches no DNS server but Docker's.
            if set(each["NetworkSettings"]["Networks"]) == {"wiki_inner"}:
                continue
            names = " ".join((NAMES, *containers))
            script = f"for name in {names}; do echo $name $(getent ahostsv4 $name); done"
            output = self.check_output(f"docker exec {client} busybox sh -c '{script}'")
            for name, *words in map(str.split, output.splitlines()):
                addresses = (each for each in words if re.fullmatch(r"(\d+\.){3}\d+", each))
                found[client, name] = {t for a in addresses for t in targets.get(a, [a])}
        return found


class MeshHost(ProjectHost):
    """A `ProjectHost` that is set up as docs/guides/docker.md describes."""

    def _create_network(self):
        self.check_output(f"{COMMAND} install --docker")
        guide = (ROOT / "docs/guides/docker.md").read_text()
        (env := self.directory / ".env").write_text("UNTERMINATED=1")
        self.check_output(f"meshnet docker network --env >> {env}")
        assert "UNTERMINATED=1" in env.read_text().splitlines()
        settings = dict(re.findall(r"^    (dns\w*): (\S+)", guide, re.MULTILINE))
        return settings | {"dns_opt": json.loads(settings["dns_opt"])}

    def map_addresses(self, containers):
        targets = super().map_addresses(containers)
        for service in self.call_api("services?project=shop")["services"]:
            rows = self.call_api("services/show?name=web.shop")["containers"]
            backends = [row["addresses"][0] for row in rows if row["is_used"]]
            targets[service["addresses"][0]] = {t for a in backends for t in targets.get(a, [a])}
        return targets


@pytest.fixture(scope="module", params=sample(_VERSIONS, 1))
def hosts(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("n")
    with Site(directory) as site:
        site.callback(terminate, [site.underlay.hosts[2].start(*UPSTREAM.split())])
        hosts = site.bare_host(1, ProjectHost), site.bare_host(2, MeshHost)
        arguments = request.param, site.underlay.ipv4(3)
        map_concurrently(lambda host: host.deploy(*arguments), hosts)
        yield hosts


def predict(bridge):
    """Return the bridge's answers, adjusted for the documented differences."""
    answers, containers = bridge.resolve_all(), bridge.inspect_all()
    labels = {name: each["Config"]["Labels"] for name, each in containers.items()}
    projects = {name: each["com.docker.compose.project"] for name, each in labels.items()}
    networks = {name: each["NetworkSettings"]["Networks"] for name, each in containers.items()}
    on_mesh = next(name for name in containers if list(networks[name]) == ["mesh"])
    expected = {}
    for (client, name), found in answers.items():
        project, service = projects[client], name.lower()
        joined = set(networks[client] or ("blog_default", "mesh"))  # The sidecar has app's.
        declared = PROJECTS[project].get(service, {}).get("networks", ())
        if joined & {each if each == "mesh" else f"{project}_{each}" for each in declared}:
            # The project's own service precedes other projects', even while it is stopped.
            if any(projects.get(each, project) != project for each in found):
                expected[client, name] = {
                    other
                    for other in containers
                    for endpoint in networks[other].values()
                    if projects[other] == project and service in (endpoint["Aliases"] or ())
                } or {"255.255.255.255"}
        elif name == "broker.wiki.example" and "mesh" in joined:
            expected[client, name] = answers[on_mesh, "broker"]
        elif name == "app.mesh":  # A qualified name resolves for every client.
            expected[client, name] = answers[on_mesh, name]
    return answers | expected


def list_differences(expected, found):
    keys = sorted(expected | found)
    return [
        f"{key}: {found.get(key)} instead of {expected.get(key)}"
        for key in keys
        if expected.get(key) != found.get(key)
    ]


@pytest.mark.timeout(900)
def test_names_lead_to_the_same_containers_as_on_a_bridge(hosts):
    bridge, mesh = hosts
    for step in sample(STEPS, 2):
        map_concurrently(lambda host, step=step: host.compose(*step), hosts)
        expected, deadline = predict(bridge), time.monotonic() + 60
        assert {INTRANET} in expected.values()
        while differences := list_differences(expected, mesh.resolve_all()):
            assert time.monotonic() < deadline, "\n".join((str(step), *differences))
