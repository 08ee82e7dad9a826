"""Attaching real Docker and podman containers by name and by id."""

import re
import shutil

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.docker import Docker
from netns.fixtures.engines import PODMAN
from netns.fixtures.tools import MESHNET, get_error_line, wait_until
from support.matrix import deep_only

# The image contains the host's `sleep` and `getent`, with their libraries.
FILES = "/bin/sleep /bin/getent $(ldd /bin/getent | grep -o '/[^ ]*')"
IMAGE = f"tar -chf - {FILES} | {{engine}} import - sleeper"
RUN = "{engine} run -d --name web --label tier=front {options} sleeper /bin/sleep 1000"


@pytest.mark.parametrize(
    ("engine", "options"),
    [pytest.param("docker", "--read-only", marks=deep_only), ("podman", "--network none")],
)
def test_container_is_reattached_with_the_same_address_after_a_restart(
    site, engine, options, monkeypatch
):
    for variable in (
        "DOCKER_HOST",
        "CONTAINER_HOST",
    ):  # Keep the nodes off this machine's runtimes.
        monkeypatch.setenv(variable, f"unix://{site.directory}/none")
    if not (Docker.is_available() and shutil.which(engine)):
        pytest.skip(f"not on this machine: dockerd and {engine}")
    site.underlay.hosts[0].run("sh", "-c", "echo 0 > /proc/sys/net/ipv4/ip_forward")
    one, other = site.pair()
    early = one.attach(site.box())  # The node enables forwarding before Docker starts.
    docker = site.enter_context(Docker(one.namespace, site.directory))

    def run(line):
        command = f'meshnet() {{ MESHNET_API={one.api} {" ".join(MESHNET)} "$@"; }}'
        return docker.run(f"unset DOCKER_HOST CONTAINER_HOST; {command}; {line}")

    def check_output(line):
        result = run(line)
        assert result.returncode == 0, f"{line}: {result.stderr}"
        return result.stdout

    check_output(f"mount -t tmpfs tmpfs /var/lib && {PODMAN}")
    rules = check_output("iptables -S | grep -v meshnet")
    assert "-P FORWARD DROP" in rules
    check_output(IMAGE.format(engine=engine))
    site.callback(run, f"{engine} kill web")
    container = check_output(RUN.format(engine=engine, options=options)).strip()
    addresses, db = (
        check_output("meshnet attach web auto 192.168.7.1/24 --name www"),
        other.attach(site.box(), names=["db"]),
    )
    address = addresses.partition("/")[0]
    assert check_output(f"meshnet attach {container[:12]}") == addresses
    assert db.reaches(address)
    assert early.reaches(Underlay.ipv4(3))
    row = other.get_endpoints()[address]
    assert (row["kind"], row["names"], row["labels"]["tier"]) == ("container", ["www"], "front")
    assert "sleeper" in row["image"]
    assert one.troubles() == {}

    def resolve(container, name):
        return run(f"{engine} exec {container} /bin/getent ahostsv4 {name}").stdout.partition(" ")[
            0
        ]

    assert resolve("web", "db") == db.address
    if engine == "docker":
        check_output("docker network create shop")
        site.callback(run, "docker kill cart till")
        for name, dns in (("cart", ""), ("till", f"--dns {one.address()}")):
            check_output(
                f"docker run -d --name {name} --network shop {dns} sleeper /bin/sleep 1000"
            )
        assert f"--dns {one.address()}" in run("meshnet attach cart").stderr
        assert resolve("till", "db") == db.address  # Queried from the runtime's bridge.
        assert run("meshnet attach till").stderr == ""
        assert resolve("till", "cart").startswith("172.")
        assert resolve("cart", "till").startswith("172.")
        check_output("docker rm -f cart till && docker network rm shop")

    check_output(f"{engine} stop -t 0 web")
    wait_until(lambda: address not in other.get_endpoints(), 10, "removal of the endpoint")
    assert "not running" in get_error_line(run("meshnet attach web"), 1)
    check_output(f"{engine} start web")
    [command] = re.findall("meshnet attach .*", check_output("meshnet ps"))
    assert check_output(command) == addresses
    assert db.reaches(address, within_s=1)
    assert other.get_endpoints()[address]["names"] == ["www"]
    assert resolve("web", "www") == address

    check_output(f"{engine} stop -t 0 web && {engine} start web && meshnet detach web")
    assert "meshnet attach" not in check_output("meshnet ps")

    check_output("meshnet reset --force")
    assert check_output("iptables -S") == rules
    assert check_output("cat /proc/sys/net/ipv4/ip_forward") == "1\n"
