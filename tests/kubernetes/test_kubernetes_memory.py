"""The add-on's pod stays within its memory budget on three Nodes."""

import time

from kubernetes.addon import DEFAULT_NODES
from kubernetes.workloads import wait_for_response
from support.matrix import deep_only
from support.processes import anonymous_mib, list_process_tree

MAX_ANONYMOUS_MIB = 80
# Each periodic task of the node runs within this time.
WARM_UP_S = 45


@deep_only
def test_anonymous_memory_without_policies(add_on, pods):
    add_on.restart()  # Earlier tests may have loaded policies, or started the live view.
    add_on.wait_until_connected()
    for client, server in ("ac", "cd", "da"):
        wait_for_response(pods[client], pods[server].address)
    time.sleep(WARM_UP_S)
    sizes = {}
    for node in DEFAULT_NODES:
        [launcher] = add_on.cluster.host(node).find_processes("meshnet.node.pod")
        sizes[node] = [round(anonymous_mib(pid), 1) for pid in list_process_tree(launcher)]
    print(f"anonymous MiB of the launcher, the node and its helpers: {sizes}")
    assert max(map(sum, sizes.values())) <= MAX_ANONYMOUS_MIB
