"""Runs `meshnet-cni` and `meshnet-netavark` as container runtimes do."""

import json
import subprocess
import sys
from pathlib import Path

from netns.tools import environment

BIN = Path(sys.executable).parent


def run_plugin(host, program, request, *args, **variables):
    """Run a plugin of the node's release on its host, with ``request`` as JSON on stdin."""
    return subprocess.run(
        host.namespace.command(*host.release, str(BIN / program), *args),
        input=json.dumps(request),
        capture_output=True,
        text=True,
        env=environment() | variables,
        check=False,
    )


def _call_plugin(host, program, request, *args, **variables):
    """Run a plugin, and return its exit status and parsed JSON output."""
    result = run_plugin(host, program, request, *args, **variables)
    assert "Traceback" not in result.stderr, result.stderr
    return result.returncode, json.loads(result.stdout or "null")


def get_netns_path(box):
    # Avoid the path format of `ctr`, for which the plugin edits the process's own files.
    return f"/proc/{box.pid}/task/{box.pid}/ns/net"


def cni(host, command, box=None, version="1.1.0", name="mesh", variables=(), **config):
    config |= {"cniVersion": version, "name": name, "type": "meshnet-cni", "api": str(host.api)}
    ours = {"CNI_COMMAND": command, "CNI_IFNAME": "eth0"}
    if box is not None:
        ours |= {"CNI_CONTAINERID": f"c{box.pid}", "CNI_NETNS": get_netns_path(box)}
    return _call_plugin(host, "meshnet-cni", config, **ours | dict(variables))


def cni_add(*args, **config):
    status, result = cni(args[0], "ADD", *args[1:], **config)
    assert status == 0, result
    args[1].addresses = [ip["address"] for ip in result["ips"]]
    return result


def netavark(host, command, box, **more):
    network = {
        "name": "mesh",
        "subnets": [{"subnet": "10.33.8.0/24"}],
        "options": {"api": str(host.api)},
    }
    id_ = f"db{box.pid:062}"
    options = {"interface_name": "eth0", "aliases": ["db", id_[:12]]} | more.pop("options", {})
    request = {"container_id": id_, "container_name": "web", "network": network}
    return _call_plugin(
        host,
        "meshnet-netavark",
        request | {"network_options": options} | more,
        command,
        get_netns_path(box),
    )


def get_error_code(result):
    status, response = result
    assert (status, "\n" in response["msg"]) == (1, False)
    return response["code"]
