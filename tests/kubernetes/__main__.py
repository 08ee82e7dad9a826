"""Control a test cluster manually. Run as root in tests/: ../.venv/bin/python -m kubernetes up"""

import argparse
import os
import sys
from pathlib import Path

from kubernetes.cluster import NODE_NAMES, PROXY_MODES, find_skip_reason, parse_families
from kubernetes.images import MESHNET_IMAGE, build_meshnet_image
from kubernetes.kubeadm import KubeadmCluster, find_kubeadm_skip_reason, open_cluster
from support.engines import add_unpacked_to_environment


def create_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m kubernetes", description=__doc__)
    parser.add_argument(
        "--directory",
        type=Path,
        default=os.environ.get("CLUSTER_DIR", Path(sys.prefix, "cluster")),
        help="the cluster's state, one for each cluster (default: CLUSTER_DIR or %(default)s)",
    )
    add = parser.add_subparsers(dest="command", required=True).add_parser
    up = add("up", help="start a cluster that has no pod network")
    up.add_argument("--nodes", type=int, choices=range(1, len(NODE_NAMES) + 1), default=3)
    up.add_argument("--proxy-mode", choices=PROXY_MODES, default=PROXY_MODES[0])
    up.add_argument("--pod-range", help="kube-proxy's cluster CIDR, or ''")
    up.add_argument("--families", type=parse_families, default="4", help="4, 6, 4,6 or 6,4")
    installers = "kubeadm-hosts only boots hosts that are ready for `kubeadm init` on n1"
    up.add_argument("--installer", choices=("kubeadm", "kubeadm-hosts"), help=installers)
    add("down", help="remove the cluster")
    load = add("load", help=f"build {MESHNET_IMAGE} from the work tree, and import it on all nodes")
    load.add_argument("--full", action="store_true", help="do not patch an earlier build")
    # These two have no options, so that their arguments may start with a hyphen.
    add("kubectl", help="run kubectl", prefix_chars="\0").add_argument("words", nargs="...")
    on = add("on", help="run a command on a host", prefix_chars="\0")
    on.add_argument("host", choices=("hub", "out", *NODE_NAMES))
    on.add_argument("words", nargs="...")
    add("add-node", help="boot a new or powered-off node").add_argument("name", choices=NODE_NAMES)
    add("power-off", help="stop a node without warning").add_argument("name", choices=NODE_NAMES)
    add("api-server", help="stop or start it").add_argument("action", choices=("stop", "start"))
    add("proxy-mode", help="restart kube-proxy").add_argument("mode", choices=PROXY_MODES)
    return parser


def main() -> None:
    options = create_parser().parse_args()
    add_unpacked_to_environment()
    cluster = open_cluster(options.directory.resolve())
    if options.command == "up":
        if reason := find_skip_reason() or (options.installer and find_kubeadm_skip_reason()):
            sys.exit(reason)
        if any(cluster.directory.glob("*")):
            sys.exit(f"{cluster.directory} is not empty: run `down`, or choose another directory")
    elif options.command == "down":
        names = {path.name for path in cluster.directory.glob("*")} - {"scratch"}
        if names and "settings.json" not in names:
            sys.exit(f"{cluster.directory} does not contain a cluster, so it was not removed")
    elif not cluster.hub.is_running:
        sys.exit(f"no cluster runs in {cluster.directory}: run `up` first")
    match options.command:
        case "up" if options.installer == "kubeadm-hosts":
            if options.pod_range is not None or options.proxy_mode != PROXY_MODES[0]:
                sys.exit("kubeadm-hosts takes neither --pod-range nor --proxy-mode: omit them")
            KubeadmCluster(cluster.directory).boot_hosts(options.nodes, options.families)
        case "up":
            cluster = KubeadmCluster(cluster.directory) if options.installer else cluster
            cluster.up(options.nodes, options.proxy_mode, options.pod_range, options.families)
        case "down":
            cluster.down()
        case "load":
            image = build_meshnet_image(cluster.scratch, quick=not options.full)
            cluster.load_image(MESHNET_IMAGE, image)
        case "kubectl":
            os.execvp("env", cluster.wrap_kubectl(*options.words))
        case "on":
            os.execvp("env", cluster.host(options.host).wrap(*options.words))
        case "add-node":
            cluster.add_node(options.name)
        case "power-off":
            cluster.power_off(options.name)
        case "api-server":
            (cluster.start_api_server if options.action == "start" else cluster.stop_api_server)()
        case "proxy-mode":
            cluster.set_proxy_mode(options.mode)


if __name__ == "__main__":
    main()
