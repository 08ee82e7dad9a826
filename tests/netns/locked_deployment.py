"""The `Deployment` in a locked mesh, alone or with a Docker host and a subnet route.

    LAN: printer --- host 1: admin, gateway --- underlay --- host 2: member, Docker, client

`FullDeployment` adds the Docker container `job`, the route to the LAN, and the name `printer`.
"""

from meshnet import generate_recovery_key
from netns.bare_host import COMMAND
from netns.deployment import Deployment
from netns.docker_cluster import DockerContainer
from netns.engines import IMAGE, RuntimeHost
from netns.office import (
    ACCEPT,
    FORWARD,
    IPV6_FORWARDING,
    SERVER,
    Lan,
    add_routes,
    wait_for_gateway,
)
from netns.tools import assert_succeeds, set_sysctls


def run_docker_container(site, docker, node, options=""):
    """Start the idle container `job` on the network `mesh`."""
    site.callback(docker.run, "docker rm -f job")  # It needs the node's plugin.
    network = f'eval "$({COMMAND} docker network --ipv6 --env --api {node.api})"'
    options += " $MESH --name job --entrypoint /bin/busybox"
    docker.check_output(f"{network} && docker run -d {options} {IMAGE} sleep 86400")
    pid = docker.check_output("docker inspect -f '{{.State.Pid}}' job")
    return DockerContainer(docker, "job", int(pid))


class LockedDeployment(Deployment):
    """The first host is the admin, and the second has joined with an invitation."""

    def start_hosts(self, *options):
        key = generate_recovery_key()
        admin = self.start_admin("--owner", key.owner, *options)
        admin.call_api("POST", "members/lock", recovery_key=key.secret)
        (token := self.site.directory / "token").touch(0o600)
        token.write_text(admin.call_api("POST", "members/invite")["token"])
        return admin, self.start_member("--token-file", str(token), *options)

    def start_admin(self, *options):
        return self.site.host(1, *options)

    def start_member(self, *options):
        return self.site.host(2, *options, target=1)


class FullDeployment(LockedDeployment):
    """Every feature is in use. ``job`` is a Docker container on the member."""

    def start_admin(self, *options):
        namespace = self.site.underlay.hosts[0]
        Lan(self.site).connect(namespace, 1)
        set_sysctls(namespace, IPV6_FORWARDING)
        return self.site.host(1, *options, *FORWARD)

    def start_member(self, *options):
        set_sysctls(self.site.underlay.hosts[1], IPV6_FORWARDING)
        self.docker = self.site.bare_host(2, RuntimeHost)
        # The node must see the sockets of dockerd.
        prefix = tuple(self.docker.nsenter_prefix())
        return self.site.host(2, *options, *ACCEPT, "--docker", target=1, release=prefix)

    def start_workloads(self):
        admin, member = self.hosts
        self.docker.start("dockerd")
        self.docker.import_docker_image()
        super().start_workloads()
        self.job = run_docker_container(self.site, self.docker, member)
        add_routes(admin, 1)
        assert_succeeds(admin.run_cli("dns", "add", "printer", SERVER[4]))
        wait_for_gateway(self.job, 1)

    def resolve_in_job(self, name):
        """Return the output of a look-up with the resolver that Docker has given ``job``."""
        return self.docker.run(f"docker exec job /bin/busybox nslookup -type=a {name}").stdout
