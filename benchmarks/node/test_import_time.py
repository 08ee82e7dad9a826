"""CPU time to import the node, as a ratio to importing a fixed set of standard library modules."""

import json
import os
import statistics
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

# Each import runs in a fork of an interpreter that has already loaded the node's dependencies.
# Other load on the machine slows both imports of a round alike, so the result is the median ratio.
TIME_IMPORTS = """
import asyncio, attrs, json, nacl.bindings, os, sys, time, uvloop
def cpu_s(module_names):
    ours, theirs = os.pipe()
    child = os.fork()
    if child == 0:
        start = time.process_time()
        for name in module_names:
            __import__(name)
        os.write(theirs, repr(time.process_time() - start).encode())
        os._exit(0)
    os.waitpid(child, 0)
    os.close(theirs)
    with os.fdopen(ours) as pipe:
        return float(pipe.read())
reference, node, rounds = json.loads(sys.argv[1])
for names in (reference, node):
    cpu_s(names)  # Writes the bytecode.
print(json.dumps([(cpu_s(reference), cpu_s(node)) for _ in range(rounds)]))
"""
REFERENCE = ["unittest", "doctest", "http.client", "xml.etree.ElementTree", "sqlite3", "zipfile"]
ROUNDS = 61


def test_node_import_time(tmp_path: Path) -> None:
    # Cache bytecode, as an installed package does.
    environment = {**os.environ, "PYTHONPYCACHEPREFIX": str(tmp_path)}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    done = subprocess.run(
        [
            sys.executable,
            "-c",
            TIME_IMPORTS,
            json.dumps([REFERENCE, ["meshnet.node.__main__"], ROUNDS]),
        ],
        env=environment,
        capture_output=True,
        text=True,
        check=True,
    )
    rounds = json.loads(done.stdout)
    ratio = statistics.median(node_s / reference_s for reference_s, node_s in rounds)
    node_s = min(node_s for _, node_s in rounds)
    print(f"node import: {node_s * 1e3:.0f} ms of CPU, {ratio:.2f} x the reference")
