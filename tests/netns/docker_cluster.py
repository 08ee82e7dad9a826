"""Three Docker hosts in one mesh, and replicas of a web server that labels declare as a service.

with DockerCluster(directory) as cluster:
    replicas = cluster.start_replicas("web")
    with cluster.run_load(cluster.wait_for_service("web", replicas)) as loads:
        ...
"""

import contextlib
import itertools
import shlex
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple, Self

from meshnet.cli.lab.hosts import Underlay
from netns.attaching import Site
from netns.bare_host import COMMAND
from netns.engines import IMAGE, RuntimeHost
from netns.services import TIMEOUT_S, HttpLoad
from netns.tools import PASSWORD, wait_until

# Like a production server, it closes its listener at SIGTERM and completes the open requests.
_SERVER = """
echo "$NAME -" > /www/index.html; echo > /www/health
trap 'kill $!; while pidof httpd; do usleep 10000; done; exit' TERM
httpd -f -p 8080 -h /www & wait
"""


def map_concurrently[Item, Result](
    function: Callable[[Item], Result], items: Iterable[Item]
) -> list[Result]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(function, items))


class DockerContainer(NamedTuple):
    """A running container. Its ``pid`` lets `in_namespace` and `HttpLoad` enter it."""

    host: RuntimeHost
    name: str
    pid: int


class DockerCluster(contextlib.ExitStack):
    """Docker ``hosts`` with the network `mesh`, each with one idle container of ``clients``.

    ``options`` are passed to `meshnet install`.
    """

    def __init__(self, directory: Path, options: str = "") -> None:
        super().__init__()
        self._directory = directory
        self._options = options
        self._numbers = itertools.count(1)

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            site = stack.enter_context(Site(self._directory))
            self.underlay = site.underlay
            self.hosts = [site.bare_host(number, RuntimeHost) for number in (1, 2, 3)]
            (self._directory / "password").write_text(PASSWORD)
            self._install_node(1)
            map_concurrently(self._install_node, (2, 3))
            self.clients = map_concurrently(self._start_docker, self.hosts)
            self.push(stack.pop_all())
        return self

    def start_replica(self, host: RuntimeHost, service: str, **labels: str) -> DockerContainer:
        """Start a replica of a service on port 80, with further `meshnet.service.*` labels.

        It replies to `GET /` with its name, and to `GET /health` while /www/health exists.
        """
        name = f"{service}-{next(self._numbers)}"
        labels = {"name": service, "ports": "80:8080", **labels}
        options = " ".join(f"-l meshnet.service.{key}={value}" for key, value in labels.items())
        return _run_container(host, name, _SERVER, f"-e NAME={name} {options}")

    def start_replicas(self, service: str, **labels: str) -> list[DockerContainer]:
        """Start one replica of a service on each host."""
        return map_concurrently(
            lambda each: self.start_replica(each, service, **labels), self.hosts
        )

    def wait_for_service(self, service: str, replicas: Collection[DockerContainer]) -> str:
        """Wait until all hosts use exactly ``replicas`` and list the same VIPs; return a VIP."""

        def find_vip() -> str | None:
            reports = [_show_service(host, service) for host in self.hosts]
            if not all(reports):
                return None
            for report in reports:
                used = {row["name"] for row in report["containers"] if row["is_used"]}
                if used != get_names(replicas) or report["service"] != reports[0]["service"]:
                    return None
            return reports[0]["service"]["addresses"][0]

        return wait_until(find_vip, TIMEOUT_S, f"all hosts use {sorted(get_names(replicas))}")

    @contextlib.contextmanager
    def run_load(
        self, vip: str, clients: Iterable[DockerContainer] = (), **options: Any
    ) -> Iterator[list[HttpLoad]]:
        """Run an `HttpLoad` with ``options`` in each of ``clients``, by default in all."""
        with contextlib.ExitStack() as stack:
            yield [
                stack.enter_context(HttpLoad(each, vip, **options))
                for each in clients or self.clients
            ]

    def _install_node(self, number: int) -> None:
        options = f"--docker --password-file {self._directory}/password --nickname host-{number}"
        peer = Underlay.ipv4(1) if number > 1 else ""
        self.hosts[number - 1].check_output(f"{COMMAND} install {options} {self._options} {peer}")

    def _start_docker(self, host: RuntimeHost) -> DockerContainer:
        host.start("dockerd")
        host.import_docker_image()
        host.check_output("meshnet docker network")
        return _run_container(host, f"client-{self.hosts.index(host) + 1}", "sleep 86400")


def get_names(containers: Iterable[DockerContainer]) -> set[str]:
    return {each.name for each in containers}


def wait_for_replicas(loads: Iterable[HttpLoad], replicas: Iterable[DockerContainer]) -> None:
    """Wait until each load reaches exactly ``replicas``, without errors."""
    names = get_names(replicas)
    map_concurrently(lambda load: load.wait_for_replicas(names), loads)


def _run_container(host: RuntimeHost, name: str, script: str, options: str = "") -> DockerContainer:
    options += f" --name {name} --network mesh --entrypoint /bin/busybox"
    host.check_output(f"docker run -d {options} {IMAGE} sh -c {shlex.quote(script)}")
    pid = host.check_output(f"docker inspect -f '{{{{.State.Pid}}}}' {name}")
    return DockerContainer(host, name, int(pid))


def _show_service(host: RuntimeHost, name: str) -> Any:
    if any(row["name"] == name for row in host.call_api("services")["services"]):
        return host.call_api(f"services/show?name={name}")
    return None
