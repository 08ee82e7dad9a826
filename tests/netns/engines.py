"""A host that runs Docker, podman and containerd, and a test image for them."""

import json
import shutil
import subprocess

from meshnet.cli.lab.hosts import terminate
from netns.bare_host import BareHost
from netns.docker import UPDATE_LINKER_CACHE, Docker
from netns.tools import wait_until
from support.engines import find_unpacked

BUSYBOX = find_unpacked("bin/busybox", "usr/bin/busybox")
CNI_PLUGINS = find_unpacked("usr/lib/cni")
_CURRENT_DOCKER = find_unpacked("vm/docker-forky/bin")
_CURRENT_COMPOSE = find_unpacked("current-compose/docker-compose")
IMAGE = "localhost/web:1"
"""An image that serves `hello` over HTTP on port 80."""

# Configures podman in a private /etc: podman is unpacked, not installed, and the machine may not
# permit its default resource limits.
PODMAN = """mkdir -p /etc/containers && cd /etc/containers
echo '{"default": [{"type": "insecureAcceptAnything"}]}' > policy.json
printf '[storage]\\ndriver="vfs"\\ngraphroot="/run/graph"\\nrunroot="/run/root"\\n' > storage.conf
cat > containers.conf <<END
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
pids_limit = 0
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
lock_type = "file"
# For container cleanup: without iptables, portmap fails and meshnet's DEL is never called.
conmon_env_vars = ['PATH=$PATH'${XTABLES_LIBDIR:+, 'XTABLES_LIBDIR=$XTABLES_LIBDIR'}]
runtime = "$(command -v runc)"
helper_binaries_dir = ["$(dirname "$(command -v podman)")/../lib/podman"]
END
"""
_ROOT = f"""set -e
mountpoint -q /sys/fs/cgroup || mount -t cgroup2 cgroup2 /sys/fs/cgroup
{UPDATE_LINKER_CACHE}
mkdir -p /opt/root/bin /opt/root/www /opt/root/etc /opt/cni/bin && cd /opt/root
cp {BUSYBOX} bin && ln -s busybox bin/httpd && ln -s busybox bin/wget
rm -f /etc/resolv.conf && echo nameserver 192.0.2.53 > /etc/resolv.conf
echo hello > www/index.html && tar -cf /opt/root.tar .
cp {CNI_PLUGINS}/loopback /opt/cni/bin
"""
_COMMAND = """-c 'ENTRYPOINT ["/bin/httpd", "-f", "-h", "/www"]'"""
_CONTAINERD = f"""version = 2
root = "/var/lib/own-containerd"
state = "/run/own-containerd"
grpc.address = "/run/own-containerd/socket"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{IMAGE}"
restrict_oom_score_adj = true
disable_apparmor = true
disable_cgroup = true
containerd.snapshotter = "native"
cni.bin_dir = "/opt/cni/bin"
"""
CTR = "ctr -a /run/own-containerd/socket -n k8s.io"
_DAEMONS = {
    "dockerd": (("--storage-driver", "vfs", "--shutdown-timeout", "1"), "docker version"),
    "containerd": (("-c", "/run/containerd.toml"), f"{CTR} version"),
    "podman": (("system", "service", "--time", "0"), "podman --remote version"),
}


def find_skip_reason(needs_current=False):
    """Return the reason to skip the container runtime tests, or "" if they can run."""
    if needs_current and not (_CURRENT_DOCKER and _CURRENT_COMPOSE):
        return "not on this machine: the current Docker and Compose"
    is_available = Docker.is_available() and all(map(shutil.which, ("podman", "ctr", "curl")))
    return (
        ""
        if is_available and BUSYBOX and CNI_PLUGINS
        else "not on this machine: container runtimes"
    )


class RuntimeHost(BareHost):
    """A host that runs the container runtimes."""

    def __init__(self, network, directory):
        super().__init__(network, directory)
        self._daemons = {}
        self.check_output(f"{_ROOT}\necho '{_CONTAINERD}' > /run/containerd.toml\n{PODMAN}")

    def run(self, line):
        return super().run(f"unset DOCKER_HOST CONTAINER_HOST; {line}")

    def use_current_docker(self):
        """Put the current Docker and `docker-compose` on the host's PATH, before dockerd starts."""
        self.check_output(f"ln -sf {_CURRENT_DOCKER}/* {_CURRENT_COMPOSE} /usr/local/bin")

    def start(self, *names):
        for name in names:
            with (self.directory / f"{name}.log").open("ab") as log:
                command = [*self.nsenter_prefix(), name, *_DAEMONS[name][0]]
                self._daemons[name] = subprocess.Popen(command, stdout=log, stderr=log)
        for name in names:
            # Without the plugin's socket, dockerd stalls for minutes on each mesh container.
            probe = f"timeout 30 {_DAEMONS[name][1]}"
            wait_until(lambda probe=probe: not self.run(probe).returncode, 300, name)

    def kill(self, name):
        daemon = self._daemons.pop(name)
        daemon.kill()
        daemon.wait()
        if name == "dockerd":
            # Its containerd exits too, but appears to be running until init reaps it.
            self.check_output("rm -f /run/docker/containerd/containerd.pid")

    def stop(self, name):
        terminate([self._daemons.pop(name)], timeout_s=60)

    def has_plugin(self):
        """Return True if the node or its standby serves the Docker plugin socket."""
        plugin = "--unix-socket /run/docker/plugins/meshnet.sock"
        return not self.run(f"curl -sf -X POST {plugin} x/Plugin.Activate").returncode

    def import_docker_image(self):
        self.check_output(f"docker import {_COMMAND} /opt/root.tar {IMAGE}")

    def import_image(self):
        self.import_docker_image()
        self.check_output(f"docker save {IMAGE} > /opt/image.tar && podman load -i /opt/image.tar")
        # containerd 2 unpacks for a non-default snapshotter only with --local.
        command = f"{CTR} images import --snapshotter native"
        self.check_output(f"{command} /opt/image.tar || {command} --local /opt/image.tar")

    def configure_podman_network(self):
        """Configure podman's mesh network as docs/guides/podman.md describes for its version.

        For the CNI backend, the plugin must already be installed.
        """
        if self.check_output("podman --version").startswith("podman version 4."):
            backend = '[network]\\nnetwork_backend = "cni"\\n'
            self.check_output(f"printf '{backend}' >> /etc/containers/containers.conf")
        else:
            self.check_output(
                "mkdir -p /usr/local/libexec && mount -t tmpfs tmpfs /usr/local/libexec"
            )
            self.check_output("meshnet netavark install && podman network create -d meshnet mesh")

    def start_docker_and_podman(self):
        """Start both runtimes beside an installed node, with podman's events enabled."""
        self.check_output(f"meshnet cni install && cp {CNI_PLUGINS}/* /opt/cni/bin")
        self.configure_podman_network()
        self.check_output("sed -i '/^events_logger/s/none/file/' /etc/containers/containers.conf")
        self.start("dockerd", "podman")
        self.import_docker_image()

    def call_api(self, path):
        """Query the node's local API with curl, which starts faster than the CLI."""
        return json.loads(
            self.check_output(f"curl -sf --unix-socket /run/meshnet/meshnet.sock node/v1/{path}")
        )

    def get_endpoints(self, name):
        """Return the rows of `meshnet ps` that have this name."""
        return [row for row in self.call_api("endpoints") if name in row["names"]]

    def get_allocation_ids(self):
        return {row["id"] for row in self.call_api("ipam")["uses"]}

    def run_pod(self, name, host_port):
        """Create a pod sandbox through CRI, as a kubelet does, and return its id."""
        ports = _encode_int_field(2, 80) + _encode_int_field(3, host_port)
        metadata = (
            _encode_bytes_field(1, name)
            + _encode_bytes_field(2, name)
            + _encode_bytes_field(3, "default")
        )
        response = self.cri(
            "RunPodSandbox",
            _encode_bytes_field(
                1, _encode_bytes_field(1, metadata) + _encode_bytes_field(5, ports)
            ),
        )
        return response[2:].decode()

    def remove_pod(self, pod):
        for method in ("StopPodSandbox", "StopPodSandbox", "RemovePodSandbox"):
            self.cri(method, _encode_bytes_field(1, pod))

    def cri(self, method, message):
        """Call a CRI method. gRPC is HTTP/2 with a flag byte and a length before each message."""
        curl = "curl -sS --http2-prior-knowledge -D /dev/stderr --data-binary @-"
        command = [*curl.split(), "--unix-socket", "/run/own-containerd/socket"]
        command += ["-H", "content-type: application/grpc", "-H", "te: trailers"]
        command += [f"http://containerd/runtime.v1.RuntimeService/{method}"]
        framed = len(message).to_bytes(5, "big") + message
        result = subprocess.run(
            [*self.nsenter_prefix(), *command], input=framed, capture_output=True, check=False
        )
        assert b"grpc-status: 0" in result.stderr, result.stderr
        return result.stdout[5:]

    def close(self):
        self.run("docker ps -aq | xargs -r docker rm -f; podman rm -af -t 0")
        if "containerd" in self._daemons:  # Otherwise each command waits 10 s for it.
            self.run(
                f"{CTR} tasks ls -q | xargs -r {CTR} tasks rm -f; "
                f"{CTR} containers ls -q | xargs -r {CTR} containers rm"
            )
        terminate(list(self._daemons.values()), timeout_s=15)
        super().close()


# The subset of the Protocol Buffers encoding that these CRI calls need.


def _encode_varint(number):
    return (
        bytes((number & 127 | 128,)) + _encode_varint(number >> 7)
        if number > 127
        else bytes((number,))
    )


def _encode_int_field(field, number):
    return _encode_varint(field << 3) + _encode_varint(number)


def _encode_bytes_field(field, text):
    raw = text.encode() if isinstance(text, str) else text
    return _encode_varint(field << 3 | 2) + _encode_varint(len(raw)) + raw
