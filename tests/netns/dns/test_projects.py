"""Two Compose projects with the same service names on one network of a real dockerd."""

import pytest

from netns.fixtures.bare_host import COMMAND
from netns.fixtures.engines import IMAGE, RuntimeHost, find_skip_reason
from netns.fixtures.naming import build_with_musl
from netns.fixtures.naming import find_skip_reason as find_dns_skip_reason
from netns.fixtures.tools import wait_until
from support.matrix import deep_only

_SKIP_REASON = find_skip_reason() or find_dns_skip_reason()
pytestmark = pytest.mark.skipif(bool(_SKIP_REASON), reason=_SKIP_REASON)


@deep_only
def test_container_that_starts_before_its_database_does_not_get_another_projects(site):
    def create(project, service, command="busybox sleep 600"):
        labels = f"-l com.docker.compose.project={project} -l com.docker.compose.service={service}"
        options = f"--name {project}-{service} --network mesh --network-alias {service}"
        host.check_output(f"docker create {labels} {options} --dns 169.254.32.53 {IMAGE} {command}")

    def start(project, service):
        host.check_output(f"docker start {project}-{service}")
        look_up = f"meshnet dns lookup {service}.{project}"
        return wait_until(lambda: host.run(look_up).stdout.split(), 30, "the service's name")[0]

    def run_web():
        """Return what the container's first look-ups of `db` and of `cache` yield."""
        return host.check_output("docker start --attach shop-web").split()

    host = site.bare_host(1, RuntimeHost)
    program = build_with_musl(site.directory)
    host.check_output(f"tar -rf /opt/root.tar -C {site.directory} {program.name}")
    host.check_output(f"{COMMAND} install --docker")
    host.start("dockerd")
    host.check_output(f"docker import /opt/root.tar {IMAGE} && meshnet docker network")
    script = f"for name in db cache; do /{program.name} $name.mesh.internal; done"
    for service in (("blog", "db"), ("blog", "cache"), ("shop", "db")):
        create(*service)
    create("shop", "web", f"busybox sh -c '{script}'")
    start("blog", "db")
    shared_cache = start("blog", "cache")
    assert run_web() == ["none", shared_cache]
    own_db = start("shop", "db")
    assert run_web() == [own_db, shared_cache]
