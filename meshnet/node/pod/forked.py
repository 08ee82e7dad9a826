"""Calls a function in a child process, whose exit frees the modules that the function imports."""

from __future__ import annotations

import os
import pickle
import signal
import sys
import traceback
from collections.abc import Callable
from typing import BinaryIO, NoReturn, cast

from meshnet.errors import MeshError


def call_in_child[T](function: Callable[[], T]) -> T:
    """Fork, call ``function``, and return its result. The caller must have only one thread.

    Raises the function's MeshError, OSError or SystemExit, or ChildProcessError after a crash.
    """
    read_end, write_end = os.pipe()
    with os.fdopen(read_end, "rb") as reader:
        with os.fdopen(write_end, "wb") as writer:
            pid = os.fork()
            if pid == 0:
                _run_child(function, writer)
        pickled = reader.read()
    if status := os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]):
        raise ChildProcessError(f"a child process of the launcher failed with status {status}")
    outcome = pickle.loads(pickled)
    if isinstance(outcome, BaseException):
        raise outcome
    return cast("T", outcome)


def _run_child(function: Callable[[], object], file: BinaryIO) -> NoReturn:
    status = 1
    try:
        signal.set_wakeup_fd(-1)  # The parent would take the child's signals for its own.
        try:
            outcome = function()
        except (MeshError, OSError, SystemExit) as error:
            outcome = error
        pickle.dump(outcome, file)
        file.flush()
        sys.stdout.flush()
        status = 0
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(status)  # The child must not unwind the launcher's stack, which stops the node.
