"""``python -m meshnet.node``: runs a node in the foreground."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
from pathlib import Path

from meshnet._platform.commands import exit_unless_linux
from meshnet._util import option_names
from meshnet._util.startup import suspend_garbage_collection

exit_unless_linux()  # The imports below would fail.

with suspend_garbage_collection():
    import uvloop

    from meshnet.errors import MeshError, reason_of
    from meshnet.features import load
    from meshnet.node.arch_check import check_architecture
    from meshnet.node.feature_supervisor import STOP_TIMEOUT_S
    from meshnet.node.gc_tuning import free_import_memory
    from meshnet.node.last_error import record_error
    from meshnet.node.logs import start_logging
    from meshnet.node.run import run
    from meshnet.settings.core import TOKEN
    from meshnet.settings.options import EXIT_FAILURE, EXIT_USAGE, NodeConfig, fail, parse_options


_log = logging.getLogger("meshnet")


def main() -> None:
    option_names.names_options = True
    environment = dict(os.environ)
    os.environ.pop(TOKEN.variable, None)  # No child process may inherit it.
    try:
        config = parse_options(sys.argv[1:], environment, load)
        check_architecture(os.uname().machine, sys.byteorder)
        # The mesh checks this too, but only after a takeover has stopped the running node.
        config.mesh.check_access(has_owner=config.has_stored_owner())
    except MeshError as error:
        # A file that is missing or still empty may be ready after a restart.
        is_transient = isinstance(error.__cause__, OSError | EOFError)
        # A service names its socket in the environment. Without that, a user reads stderr.
        if api := os.environ.get("MESHNET_API"):
            record_error(Path(api), str(error))
        fail(str(error), EXIT_FAILURE if is_transient else EXIT_USAGE)
    start_logging(config.log_level, config.log_format)
    _log_warnings(config)
    free_import_memory()
    # `Mesh` runs on any asyncio loop. uvloop reduces the overlay RTT to 0.6 to 0.95 of that with
    # the default loop, and costs 2 MiB of memory.
    runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
    try:
        status = runner.run(run(config, lambda: _reread_config(environment)))
    except MeshError as error:
        _arm_exit_timer(EXIT_FAILURE)
        record_error(config.api, str(error))
        fail(str(error))
    except Exception as error:
        record_error(config.api, f"{reason_of(error)}; see the node's log for the traceback")
        raise
    else:
        _arm_exit_timer(status)
        if status:
            raise SystemExit(status)
    finally:
        runner.close()


def _arm_exit_timer(status: int) -> None:
    """Force the process to exit after a timeout, in case a feature's thread blocks shutdown."""

    def force_exit() -> None:
        _log.warning("feature does not end", extra={"reason": "a thread is still running"})
        os._exit(status)

    timer = threading.Timer(STOP_TIMEOUT_S, force_exit)
    timer.daemon = True
    timer.start()


def _reread_config(environment: dict[str, str]) -> NodeConfig:
    config = parse_options(sys.argv[1:], environment, load)
    _log_warnings(config)
    return config


def _log_warnings(config: NodeConfig) -> None:
    for warning in config.warnings:
        _log.warning(warning)


if __name__ == "__main__":
    main()
