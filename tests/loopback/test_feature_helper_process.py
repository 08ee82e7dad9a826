"""A feature's helper process can call the node's API and exits with the node."""

import signal
import subprocess
from functools import partial
from pathlib import Path

import pytest

from meshnet.client import Client
from support import polling
from support.node_process import environment, node_command

TIMEOUT_S = 20.0
FEATURE = """
import sys
from contextlib import asynccontextmanager
from meshnet import HelperProcess
from meshnet.feature import Feature, Parts
from meshnet.settings.core import API

ASK = '''
import time
from meshnet.client import Client
print("it serves", Client().report()["name"])
time.sleep(1000)
'''

@asynccontextmanager
async def run(node):
    variables = {API.variable: str(node.settings[API])}
    command = [sys.executable, "-c", ASK]
    async with HelperProcess(command, name="asker", variables=variables) as helper:
        yield Parts(report=helper.report)

FEATURE = Feature("asker", run)
"""


until = partial(polling.block_until, timeout_s=TIMEOUT_S)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_helper_queries_the_node_and_exits_with_it(tmp_path: Path, number: signal.Signals) -> None:
    feature, log = tmp_path / "asker.py", tmp_path / "log"
    feature.write_text(FEATURE)
    command = node_command(tmp_path, "--feature", str(feature))
    with log.open("wb") as out, subprocess.Popen(command, stderr=out, env=environment()) as node:
        try:
            until(lambda: "it serves" in log.read_text())
            report = dict(Client(tmp_path / "api.sock").report())
        finally:
            node.send_signal(number)
    assert f'helper=asker text="it serves {report["name"]}"' in log.read_text()
    assert isinstance(report["asker"], dict)
    assert report["asker"]["starts"] == 1
    until(lambda: not Path("/proc", str(report["asker"]["pid"])).exists())
    assert "warning helper" not in log.read_text()
