"""A database on a private network of Docker or podman, beside another project's on the mesh."""

import pytest

from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.engines import IMAGE, RuntimeHost, find_skip_reason
from netns.fixtures.naming import build_with_musl
from netns.fixtures.naming import find_skip_reason as find_dns_skip_reason
from netns.fixtures.tools import wait_until
from support.matrix import deep_only

_SKIP_REASON = find_skip_reason() or find_dns_skip_reason()
pytestmark = pytest.mark.skipif(bool(_SKIP_REASON), reason=_SKIP_REASON)

LOOK_UP = "/musl-getaddrinfo db.mesh.internal."
UNREACHABLE = "255.255.255.255"


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    directory = tmp_path_factory.mktemp("p")
    with Site(directory) as site:
        host = site.bare_host(1, RuntimeHost)
        program = build_with_musl(directory)
        host.check_output(f"tar -rf /opt/root.tar -C {directory} {program.name}")
        host.check_output(f"{COMMAND} install --docker")
        host.start_docker_and_podman()
        for runtime in ("docker", "podman"):
            host.check_output(f"{runtime} import /opt/root.tar {IMAGE}")
        host.check_output("meshnet docker network")
        create(host, "docker", "shop", "db", "mesh")
        host.check_output("docker start shop_db_1")
        wait_until(lambda: host.get_endpoints("db"), 60, "the other project's database")
        yield host


def create(host, runtime, project, service, network, command=":"):
    labels = f"-l com.docker.compose.project={project} -l com.docker.compose.service={service}"
    options = f"--name {project}_{service}_1 --network {network} --network-alias {service}"
    script = f"busybox sh -c '{command}; exec busybox sleep 900'"
    host.check_output(f"{runtime} create {labels} {options} --dns 169.254.32.53 {IMAGE} {script}")


@deep_only(cases=["internal", "outside"])
@pytest.mark.parametrize(
    ("project", "runtime", "options"),
    [
        pytest.param(*each, id=each[0])
        for each in (
            ("docker", "docker", ""),
            ("podman", "podman", "--disable-dns"),
            ("internal", "docker", "--internal"),
            ("outside", "docker", ""),
        )
    ],
)
def test_private_database_keeps_its_name_through_a_recreation(host, project, runtime, options):
    def run(arguments):
        return host.check_output(f"{runtime} {arguments}").strip()

    def get_address(container):
        template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        return run(f"inspect -f '{template}' {container}")

    def wait_for_answer(*expected):
        def has_answer():
            found = run(f"exec {app} {LOOK_UP}")
            assert found != other
            return found in expected

        wait_until(has_answer, 60, f"the answer {expected}")

    app, db, network = f"{project}_app_1", f"{project}_db_1", f"{project}_default"
    other = host.get_endpoints("db")[0]["addresses"][0].partition("/")[0]
    # Only Docker would resolve the short name to its other `db`.
    stopped = {"outside": ["none"], "podman": ["none", UNREACHABLE]}.get(project, [UNREACHABLE])
    run(f"network create {options} {network}")
    create(host, runtime, project, "db", network)
    create(host, runtime, project, "app", network, f"{LOOK_UP} > /first")
    if project != "outside":
        run(f"network connect --alias app mesh {app}")
    run(f"start {app}")
    read_first = f"{runtime} exec {app} busybox cat /first"
    first = wait_until(lambda: host.run(read_first).stdout.strip(), 60, "the first look-up")
    assert first in (*stopped, "none", "again")
    run(f"start {db}")
    wait_for_answer(get_address(db))
    if project == "outside":
        loop = f"until [ -e /stop ]; do {LOOK_UP} >> /all; busybox sleep 0.05; done"
        run(f"exec -d {app} busybox sh -c '{loop}'")
        host.check_output("kill -9 $(cut -d ' ' -f 1 /run/meshnet.pid); sleep 1; meshnet install")
        wait_for_answer(get_address(db))
        assert other not in run(f"exec {app} busybox sh -c '> /stop; busybox cat /all'").split()
    run(f"kill {db}")
    wait_for_answer(*stopped)
    run(f"rm -f {db}")
    wait_for_answer(*stopped)
    create(host, runtime, project, "db", network)
    wait_for_answer(*stopped)
    run(f"start {db}")
    wait_for_answer(get_address(db))
