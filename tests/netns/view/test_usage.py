"""The usage, processes and listeners that the live view shows for real runtimes' containers."""

from types import SimpleNamespace

import pytest

from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND
from netns.fixtures.engines import IMAGE, RuntimeHost, find_skip_reason
from netns.fixtures.tools import wait_until, wait_until_equal
from support.matrix import deep_only
from support.view_client import run_view

pytestmark = [
    pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason()),
    pytest.mark.timeout(300),
]


MIB = 2**20
# The page cache of the 24 MiB file is inactive, whereas the 8 MiB in /dev/shm cannot be reclaimed.
BUSY_SERVER = (
    "httpd -h /www; httpd -p 127.0.0.1:81; busybox dd if=/dev/zero of=/dev/shm/a bs=1M count=8; "
    "busybox dd if=/dev/zero of=/www/a bs=1M count=24; while :; do :; done"
)
BUSY = f"--entrypoint /bin/busybox {IMAGE} sh -c '{BUSY_SERVER}'"
LISTENERS = {("tcp", "::", 80), ("tcp", "127.0.0.1", 81)}


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("u"), 1) as site:
        host = site.bare_host(1, RuntimeHost)
        host.check_output(f"{COMMAND} install --docker")
        host.start("dockerd")
        host.import_docker_image()
        host.check_output("meshnet docker network")
        with run_view(host.api) as view:
            yield SimpleNamespace(host=host, view=view)


def wait_for_container(view, name, condition, what):
    """Return a container's item once ``condition`` holds for it and its (CPU, memory, pressure)."""

    def holds(state):
        item = state.named("things").get(name)
        return item and item["id"] in state.usage and condition(item, *state.usage[item["id"]])

    return view.wait_for(holds, what, 60).named("things")[name]


def wait_for_contents(view, item, processes, listeners):
    def read():
        details = view.get("/v1/live/details", of=item["id"])
        names = {each["name"]: each["count"] for each in details["processes"] or ()}
        return names, {tuple(each.values()) for each in details["listeners"] or ()}

    wait_until_equal(read, (processes, listeners), 30, "the processes and listeners")


def is_throttled_at(limit):
    def condition(item, cpu, _memory, pressure):
        return item.get("cpu_limit") == limit and pressure > 0.5 and limit / 2 < cpu < limit * 1.5

    return condition


@deep_only
def test_docker_container_shows_its_usage_and_follows_an_update_of_its_limits(lab):
    lab.host.check_output(f"docker run -d --name busy --network mesh --cpus 0.1 -m 64m {BUSY}")
    item = wait_for_container(lab.view, "busy", is_throttled_at(0.1), "throttling")
    assert (item["memory_limit"], item["restarts"]) == (64 * MIB, 0)
    # Docker's embedded resolver also listens in the container.
    wait_for_contents(lab.view, item, {"busybox": 1, "httpd": 2}, LISTENERS)

    lab.host.check_output("docker update --cpus 0.05 -m 96m busy")
    wait_for_container(lab.view, "busy", is_throttled_at(0.05), "the new CPU limit")
    wait_for_container(
        lab.view,
        "busy",
        lambda item, _, memory, __: item["memory_limit"] == 96 * MIB and 8 < memory / MIB < 16,
        "the new memory limit, and the working set",
    )
    lab.host.check_output("docker rm -f busy")


@deep_only
def test_attached_docker_container_shows_its_restarts(lab):
    script = "[ -e /www/ran ] || { : > /www/ran; exit 1; }; exec httpd -f"
    options = f"--restart on-failure --network none --entrypoint /bin/busybox {IMAGE}"
    lab.host.check_output(f"docker run -d --name again {options} sh -c '{script}'")
    state = "docker inspect -f '{{.RestartCount}} {{.State.Status}}' again"
    wait_until(lambda: lab.host.check_output(state) == "1 running\n", 30, "the restart")
    lab.host.check_output("meshnet attach again")
    item = wait_for_container(lab.view, "again", lambda item, *_: item.get("restarts"), "restarts")
    assert (item["restarts"], item.get("cpu_limit"), item.get("memory_limit")) == (1, None, None)
    wait_for_contents(lab.view, item, {"httpd": 1}, {("tcp", "::", 80)})


@deep_only
def test_podman_pod_shows_a_limit_of_one_container_and_a_container_its_restarts(lab):
    host = lab.host
    host.check_output(f"docker save {IMAGE} | podman load && meshnet cni install")
    host.configure_podman_network()
    host.start("podman")
    host.check_output(f"podman pod create --name pod --network mesh --infra-image {IMAGE}"
                      " --infra-command '/bin/busybox sleep 600' --infra-name infra")  # fmt: skip
    host.check_output(f"podman run -d --pod pod --cpus 0.1 {BUSY}")
    host.check_output(f"podman run -d --name lone --network mesh --restart always {IMAGE}")
    [name] = set(lab.view.now().named("things")) & {"pod", "infra"}
    item = wait_for_container(
        lab.view, name, lambda _, cpu, __, pressure: cpu > 0.05 and pressure > 0.5, "throttling"
    )
    wait_for_contents(lab.view, item, {"busybox": 2, "httpd": 2}, LISTENERS)

    wait_for_container(lab.view, "lone", lambda item, *_: item.get("restarts") == 0, "its usage")
    host.check_output("kill -9 $(podman inspect -f '{{.State.Pid}}' lone)")
    wait_for_container(lab.view, "lone", lambda item, *_: item.get("restarts") == 1, "a restart")
