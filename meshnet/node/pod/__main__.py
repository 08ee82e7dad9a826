"""``python -m meshnet.node.pod``: the entry point of the add-on's container.

Arguments other than its own options are passed to the node.
"""

# ruff: noqa: E402

from __future__ import annotations

import signal
import sys

# The kernel discards a signal for which PID 1 has no handler, and the imports take a while.
signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit())

from meshnet.errors import ConfigError, MeshError
from meshnet.features.cni.reconciler import PluginReconciler
from meshnet.node.logs import start_logging
from meshnet.node.pod.launcher import Launcher, call_in_child
from meshnet.node.pod.preparation import PROGRAM, TroubleHandler, prepare_pod
from meshnet.settings.exit_status import EXIT_FAILURE, EXIT_USAGE, fail


def main() -> None:
    try:
        pod = call_in_child(prepare_pod)
        start_logging(pod.log_level, pod.log_format)
        plan = pod.plan
        plugin = PluginReconciler(
            pod.cni_bin_dir, pod.cni_conf_dir, plan.api, plan.pod_dir, call_in_child
        )
        troubles = TroubleHandler(pod)
        launcher = Launcher(
            plan, plugin.install, plugin.repair, troubles.find_blocker, troubles.report
        )
        status = launcher.run()
    except MeshError as error:
        is_usage = isinstance(error, ConfigError)
        fail(str(error), EXIT_USAGE if is_usage else EXIT_FAILURE, program=PROGRAM)
    except OSError as error:
        fail(f"{error}; check the pod's volumes and privileges", program=PROGRAM)
    raise SystemExit(status)


if __name__ == "__main__":
    main()
