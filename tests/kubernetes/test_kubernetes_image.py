"""The image that deploy/Containerfile produces, run by containerd."""

import re
import sys

from kubernetes.hosts import run, wait_until
from kubernetes.images import MESHNET_IMAGE
from support.interpreter import CHECK_HOST_FILES

# Prints the modules of the node and of the API client that the interpreter has to compile.
LIST_UNCOMPILED = """
from importlib.machinery import SourceFileLoader

def report(loader, *arguments, compile=SourceFileLoader.source_to_code, **options):
    print(loader.name)
    return compile(loader, *arguments, **options)

SourceFileLoader.source_to_code = report
import meshnet.features.kubernetes.api.client, meshnet.node.__main__
"""
# Prints the description of every command.
LIST_HELP = """
from meshnet.__main__ import cli

commands = [cli]
for command in commands:
    print(command.name, ascii(command.help))
    commands += getattr(command, "commands", {}).values()
"""


def run_in_image(cluster, *command):
    container = ("--rm", "--net-host", "--cgroup=", MESHNET_IMAGE, "image-test")
    return cluster.host("n1").run("ctr", "-n", "k8s.io", "run", *container, *command)


def test_image_has_the_programs_that_the_add_on_runs(cluster):
    programs = "meshnet iptables-nft iptables-legacy modprobe"
    script = f"for each in {programs}; do command -v $each; done; nft --version"
    version = re.search(r"nftables v([\d.]+)", run_in_image(cluster, "sh", "-ec", script))[1]
    assert tuple(map(int, version.split("."))) >= (1, 1, 3)


def test_image_has_the_api_client_and_all_bytecode(cluster):
    assert run_in_image(cluster, "python", "-B", "-c", LIST_UNCOMPILED) == ""


def test_optimised_bytecode_keeps_the_help_and_the_assertions(cluster):
    assert run_in_image(cluster, "python", "-c", LIST_HELP) == run(sys.executable, "-c", LIST_HELP)
    code = "import dis, meshnet.wire.inplace_aead as module; dis.dis(module)"
    assert "AssertionError" in run_in_image(cluster, "python", "-c", code)


def test_image_has_only_its_own_python(cluster):
    script = "command -v python; ! ls /usr/bin/python* /usr/lib/python* 2>/dev/null | grep ."
    assert run_in_image(cluster, "sh", "-ec", script) == "/opt/meshnet/bin/python\n"
    assert run_in_image(cluster, "python", "-c", CHECK_HOST_FILES) == ""


def test_make_image_keeps_the_health_check(image):
    assert image.config["config"]["Healthcheck"]["Test"] == ["CMD", "meshnet", "status"]


def test_entrypoint_runs_a_plain_node_without_privileges(cluster):
    """This is the use that deploy/README.md describes, in a network namespace of its own."""
    node, ctr = cluster.host("n1"), ("ctr", "-n", "k8s.io")
    options = ["--cgroup=", "--device=/dev/net/tun", "--cap-add=CAP_NET_ADMIN"]
    options += ["--env=MESHNET_PASSWORD=correct horse battery", "--env=MESHNET_ADDRESS=auto"]
    node.run(*ctr, "run", "--detach", "--null-io", *options, MESHNET_IMAGE, "plain")
    try:
        health_check = (*ctr, "tasks", "exec", "--exec-id=check", "plain", "meshnet", "status")
        wait_until(lambda: node.run(*health_check), "the health check to pass")
    finally:
        node.run(*ctr, "tasks", "delete", "--force", "plain", check=False)
        node.run(*ctr, "containers", "delete", "plain")
