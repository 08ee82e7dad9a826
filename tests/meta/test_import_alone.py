"""Every module can be imported first, so no import depends on the import order."""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from support.tree import module_name, sources

# One interpreter loads the third-party modules, then forks a child for each of our modules. A fresh
# interpreter per module would take a hundred times as long.
_TRY_EACH = """
import asyncio, attrs, importlib, nacl.bindings, os, sys, traceback
assert not [name for name in sys.modules if name.startswith("meshnet")]
failed = False
for name in sys.argv[1:]:
    child = os.fork()
    if child == 0:
        try:
            importlib.import_module(name)
        except BaseException:
            print(f"--- {name}", traceback.format_exc(), sep="\\n", flush=True)
            os._exit(1)
        os._exit(0)
    _, status = os.waitpid(child, 0)
    failed = failed or status != 0
sys.exit(failed)
"""


@pytest.mark.timeout(600)
def test_every_module_can_be_imported_first() -> None:
    # Importing a __main__ module may run it.
    names = [
        name for path in sources("meshnet") if not (name := module_name(path)).endswith("__main__")
    ]
    assert "meshnet.core.engine.engine" in names
    cores = len(os.sched_getaffinity(0))
    commands = [[sys.executable, "-c", _TRY_EACH, *names[at::cores]] for at in range(cores)]
    with ThreadPoolExecutor(cores) as pool:
        for done in pool.map(partial(subprocess.run, capture_output=True, text=True), commands):
            assert done.returncode == 0, done.stdout + done.stderr
