"""Runs examples/compose with the real Compose and servers, without a registry."""

import contextlib
import http.client
import json
import os
import re
import shutil
import threading
from pathlib import Path
from types import SimpleNamespace

from meshnet.cli.lab.hosts import Underlay, terminate
from netns import engines
from netns.bare_host import COMMAND
from netns.docker_cluster import map_concurrently
from netns.engines import BUSYBOX, RuntimeHost
from netns.tools import in_namespace, wait_until
from support.engines import find_unpacked
from support.tree import ROOT

ADDRESSES = [Underlay.ipv4(number) for number in (1, 2, 3)]
REPLICAS = 6

_TREE = find_unpacked("compose")
_COMPOSE = find_unpacked(
    "compose/usr/libexec/docker/cli-plugins/docker-compose", "compose/usr/bin/docker-compose"
)
# The example's images are replaced by an empty root, into which the host's programs are mounted.
_IMAGES = {
    "nginx:1-alpine": ["nginx", "-c", "/etc/nginx/nginx.conf", "-g", "daemon off; user root;"],
    "memcached:1-alpine": ["memcached", "-u", "root"],
    "python:3-alpine": ["python3"],
    "redis:7-alpine": ["redis-server"],
}
_IMAGE_ROOT = f"""set -e
mkdir -p /opt/image && cd /opt/image
mkdir -p box etc run var/lib/nginx var/log/nginx
for each in bin lib lib64; do ln -s usr/$each $each; done
cp {BUSYBOX} box && ln -s busybox box/wget && ln -s /tree/usr/bin/redis-check-rdb box/redis-server
echo root:x:0:0::/:/bin/sh > etc/passwd && echo root:x:0: > etc/group
tar -cf /opt/compose.tar .
"""


def find_skip_reason():
    """Return the reason to skip the Compose tests, or "" if they can run."""
    is_unpacked = _TREE and len(list(_TREE.glob(".*-package"))) == 4
    return engines.find_skip_reason() or ("" if is_unpacked else "not on this machine: Compose")


class ComposeHost(RuntimeHost):
    """A Docker host with a copy of the example. The variable COMPOSE selects another Compose."""

    def __init__(self, network, directory):
        super().__init__(network, directory)
        self._project = Path(shutil.copytree(ROOT / "examples/compose", f"{directory}/project"))
        self._program = os.environ.get("COMPOSE") or (
            f"PYTHONPATH={_TREE}/usr/lib/python3/dist-packages {_COMPOSE}"
        )
        mounts = {"volumes": ["/usr:/usr:ro", f"{_TREE}:/tree:ro"], "stop_grace_period": "1s"}
        services = dict.fromkeys(("proxy", "web", "db", "cache"), mounts)
        (self._project / "compose.override.yaml").write_text(json.dumps({"services": services}))
        self._is_v1 = self.check_output(f"{self._program} version --short").startswith("1.")
        if self._is_v1:  # Debian 12's Compose predates the key `name`.
            self.check_output(f"sed -i /^name:/d {self._project}/compose.yaml")

    def import_images(self):
        self.check_output(_IMAGE_ROOT)
        found = (*_TREE.glob("usr/lib/*-linux-gnu"), *_TREE.glob("lib/*-linux-gnu"))
        libraries = ":".join(f"/tree/{each.relative_to(_TREE)}" for each in found)
        path = "/box:/tree/usr/bin:/tree/usr/sbin:/usr/bin"
        for image, command in _IMAGES.items():
            changes = f"-c 'CMD {json.dumps(command)}' -c 'ENV PATH={path}'"
            changes += f" -c 'ENV LD_LIBRARY_PATH={libraries or '/tree'}'"
            self.check_output(f"docker import {changes} /opt/compose.tar {image}")

    def compose(self, arguments, project="", port=8080):
        """Run Compose in the example's directory, for the example's project or another one."""
        return self.run_commands(f"docker compose {arguments}", project, port)

    def run_commands(self, script, project="", port=8080):
        """Run commands of the guide in the example's directory, and return their output."""
        if self._is_v1:  # It lacks `--wait`, and joins the parts of a name by underscores.
            script = script.replace(" --wait", "").replace("shop-web-", "shop_web_")
        script = script.replace("docker compose", self._program)
        project = project or "shop" * self._is_v1
        variables = f"PORT={port}" + f" COMPOSE_PROJECT_NAME={project}" * bool(project)
        return self.check_output(f"set -e; cd {self._project}; export {variables}\n{script}")

    @contextlib.contextmanager
    def edit_compose_file(self, old, new):
        """Replace text in this host's compose.yaml for the duration of the block."""
        path = self._project / "compose.yaml"
        original = path.read_text()
        assert original.count(old) == 1, old
        path.write_text(original.replace(old, new))
        try:
            yield
        finally:
            path.write_text(original)

    def inspect(self, container, field):
        return self.check_output(f"docker inspect -f '{{{{{field}}}}}' {container}").strip()

    def shut_down(self):
        """Stop dockerd and the node, and delete the state that a reboot would lose."""
        terminate([self._daemons.pop("dockerd")], timeout_s=60)
        pid = self.check_output("cat /run/meshnet.pid").split()[0]
        self.check_output(f"kill {pid}")
        wait_until(lambda: "mesh0" not in self.check_output("ip link"), 30, "the node's exit")
        for bridge in ("meshbr0", "docker0", "docker_gwbridge"):
            self.run(f"ip link delete {bridge}")
        self.check_output("nft flush ruleset; umount /run/docker/netns/*; rm -rf /run/meshnet*")
        self.check_output("rm -rf /run/docker")

    def list_containers(self, service, project="shop"):
        """Return the short ids, which are also the host names, of a service's containers."""
        labels = {"project": project, "service": service}
        filters = (f"-f label=com.docker.compose.{key}={value}" for key, value in labels.items())
        return self.check_output(f"docker ps -q {' '.join(filters)}").split()


def read_guide_commands(heading):
    """Return the shell blocks in one section of the Compose guide."""
    guide = (ROOT / "docs/guides/compose.md").read_text()
    section = guide.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"```sh\n(.*?)```", section, re.DOTALL)


def visit(namespace, address, port=8080, timeout_s=60):
    """Request the shop's page, and return the response's JSON. Raises OSError on any failure."""
    connection = http.client.HTTPConnection(address, port, timeout=timeout_s)
    try:
        in_namespace(namespace, connection.connect)
        connection.request("GET", "/")
        response = connection.getresponse()
        body = response.read()
    except http.client.HTTPException as error:
        raise OSError(repr(error)) from error
    finally:
        connection.close()
    if response.status != http.client.OK:
        raise OSError(f"{address}: status {response.status}: {body[:200]!r}")
    return json.loads(body)


class Visitor(threading.Thread):
    """Requests the shop's page from one proxy continuously, and records every outcome."""

    def __init__(self, namespace, address):
        super().__init__()
        self._target = namespace, address
        self._stopping = threading.Event()
        self.responses, self.failures = [], []

    def run(self):
        while not self._stopping.wait(0.05):
            try:
                self.responses.append(visit(*self._target))
            except OSError as error:
                self.failures.append(str(error))

    def close(self):
        self._stopping.set()
        self.join()


def deploy_shop(site, command_prefix="", options=""):
    """Start the example on the first three hosts of ``site``; the fourth is the visitors' machine.

    ``command_prefix`` precedes `meshnet install`, and may select another release; ``options``
    follow it.
    """
    client = site.underlay.hosts[3]
    hosts = [site.bare_host(number, ComposeHost) for number in (1, 2, 3)]
    (password := site.directory / "password").write_text("a password for the shop\n")
    for number, host in enumerate(hosts, 1):
        own = f"--docker --password-file {password} --nickname host-{number}"
        peer = ADDRESSES[0] if number > 1 else ""
        host.check_output(f"{command_prefix} {COMMAND} install {own} {options} {peer}")
    map_concurrently(_start_docker, hosts)
    hosts[0].compose("--profile data up -d")
    map_concurrently(lambda host: host.compose("up -d"), hosts[1:])
    return SimpleNamespace(hosts=hosts, client=client, underlay=site.underlay)


def _start_docker(host):
    host.start("dockerd")
    host.import_images()
    host.check_output("meshnet docker network")


def wait_until_serving(shop):
    """Wait until every proxy has served responses from the replicas of all hosts."""
    replicas = list_replicas(shop)
    wait_for_backends(shop, replicas)
    for address in ADDRESSES:
        wait_for_replicas(shop, address, replicas)


def try_visit(shop, address, port=8080):
    with contextlib.suppress(OSError):
        return visit(shop.client, address, port)
    return None


def wait_for_replicas(shop, address, expected):
    """Wait until a proxy has served responses from all the expected replicas."""
    seen = set()

    def has_seen_all():
        seen.add((try_visit(shop, address) or {}).get("replica"))
        return seen >= set(expected)

    wait_until(has_seen_all, 120, f"responses from {expected}")


def list_replicas(shop):
    return [each for host in shop.hosts for each in host.list_containers("web")]


def get_vip(host, project, name="web"):
    """Return the IPv4 VIP of a project's service, or None."""
    rows = host.call_api(f"services?project={project}")["services"]
    return next((row["addresses"][0] for row in rows if row["name"] == name), None)


def list_backends(host):
    """Return the addresses to which a host sends the new connections of the shop's service."""
    rows = (
        host.call_api("services/show?name=web.shop")["containers"] if get_vip(host, "shop") else []
    )
    return {row["addresses"][0] for row in rows if row["is_used"]}


def wait_for_backends(shop, replicas):
    """Wait until every host sends new connections to exactly these replicas."""
    expected = {
        host.inspect(each, ".NetworkSettings.Networks.mesh.IPAddress")
        for host in shop.hosts
        for each in host.list_containers("web")
        if each in replicas
    }
    wait_until(
        lambda: all(list_backends(host) == expected for host in shop.hosts),
        120,
        f"the backends {expected}",
    )
