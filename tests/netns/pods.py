"""Pods as a container runtime attaches them, through the add-on's plugin in an empty root."""

import json
import subprocess
from pathlib import Path

from meshnet.features.cni import standalone
from netns.attaching import AUTO
from netns.plugins import get_netns_path

# The root has only /proc, an empty /run, and the directories of the plugin and of the API socket.
_IN_EMPTY_ROOT = """set -e
root=$1 bin=$2 api=$3 program=$4
mount -t tmpfs tmpfs $root && mkdir -p $root/proc $root/run $root$bin $root$api
mount --rbind /proc $root/proc && mount --bind $bin $root$bin && mount --bind $api $root$api
exec chroot $root $bin/$program
"""


def start_node(site, number, *options, target=None, range_="10.32.0.0/12"):
    """Start a Kubernetes node's meshnet node, whose API server is unreachable.

    A node that has never listed the NetworkPolicies admits no pod unless it ignores them.
    """
    (site.directory / "namespace").write_text("meshnet")
    options += ("--kubernetes-node", f"n{number}", "--api-server", "https://127.0.0.1:1")
    options += ("--kubernetes-credentials", str(site.directory), "--no-network-policy")
    options += ("--cni-conf-dir", str(site.directory), "--ipalloc-range", range_)
    return site.host(number, *AUTO, *options, target=target)


class PodPlugin:
    """The installed plugin and its conflist."""

    def __init__(self, directory: Path):
        self.bin, self._root = directory / "bin", directory / "root"
        self._root.mkdir()
        standalone.install(self.bin, directory / "conf")
        conflist = json.loads((directory / "conf/10-meshnet.conflist").read_text())
        self.conflist = conflist
        self._config = conflist["plugins"][0] | {"name": conflist["name"], "cniVersion": "1.1.0"}

    def build_config(self, host, **config):
        return json.dumps(self._config | {"api": str(host.api)} | config).encode()

    @staticmethod
    def build_variables(command, box):
        variables = {"CNI_COMMAND": command, "CNI_IFNAME": "eth0", "PATH": "/usr/sbin:/usr/bin"}
        if box is not None:
            variables["CNI_CONTAINERID"] = f"{box.pid:064x}"
            variables["CNI_NETNS"] = get_netns_path(box)
            pod = f"K8S_POD_NAME=pod-{box.pid};K8S_POD_NAMESPACE=default;K8S_POD_UID={box.pid}"
            variables["CNI_ARGS"] = f"IgnoreUnknown=1;{pod}"
        return variables

    def run(
        self, host, command, box=None, *, program="meshnet-cni", stdin=None, variables=(), **config
    ):
        """Run a CNI command, and return its JSON output, or None."""
        arguments = map(str, (self._root, self.bin, host.directory, program))
        result = subprocess.run(
            host.namespace.command("unshare", "-m", "sh", "-c", _IN_EMPTY_ROOT, "-", *arguments),
            input=self.build_config(host, **config) if stdin is None else stdin,
            capture_output=True,
            env=self.build_variables(command, box) | dict(variables),
            check=False,
        )
        assert result.stderr == b""
        output = json.loads(result.stdout or "null")
        assert result.returncode == ("code" in (output or ()))
        return output

    def add(self, host, box, host_port=0):
        """Attach ``box`` as a pod, with its TCP port 80 at ``host_port`` if that is set."""
        ports = [{"HostPort": host_port, "ContainerPort": 80, "Protocol": "tcp"}]
        result = self.run(host, "ADD", box, runtimeConfig={"portMappings": ports})
        assert "ips" in result, result
        box.addresses, box.result = [each["address"] for each in result["ips"]], result
        return box
