"""A node process of any release on loopback, whose configuration file a test rewrites."""

import json
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from meshnet.client import Client
from meshnet.errors import ApiError
from support import node_process, polling

TIMEOUT_S = 60.0


class ConfiguredNode(ExitStack):
    """The successive node processes of one state directory, which are killed on exit."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.state_dir = directory / "state"
        self.client = Client(directory / "api.sock")
        self.process: subprocess.Popen[bytes]

    @property
    def log(self) -> str:
        return (self.directory / "log").read_text()

    def configure(self, **settings: Any) -> None:
        """Replace the configuration file. The node has no TAP device."""
        fixed = {"state_dir": str(self.state_dir), "api": str(self.directory / "api.sock")}
        settings = {"no_tap": True, "listen": node_process.LOCAL, **fixed, **settings}
        lines = (f"{key.replace('_', '-')} = {json.dumps(each)}" for key, each in settings.items())
        self.write("meshnet.toml", "\n".join(lines))

    def write(self, name: str, text: str) -> str:
        """Write a file that only its owner can read, and return its path."""
        (path := self.directory / name).write_text(text)
        path.chmod(0o600)
        return str(path)

    def spawn(self, *options: str, environment: dict[str, str] | None = None) -> None:
        config = self.directory / "meshnet.toml"
        command = [sys.executable, "-m", "meshnet.node", "--config", config, *options]
        with (self.directory / "log").open("ab") as log:
            variables = environment or node_process.environment()
            self.process = self.enter_context(subprocess.Popen(command, env=variables, stderr=log))
        self.callback(self.process.kill)

    async def start(self, environment: dict[str, str] | None = None) -> None:
        """Start a node, and wait until it serves its API."""
        self.spawn(environment=environment)
        await self.wait_for(lambda report: report)

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait(TIMEOUT_S) == 0, self.log

    async def wait_for(self, condition: Any) -> None:
        """Wait until the node's report meets ``condition``."""

        def is_met() -> bool:
            assert self.process.poll() is None, self.log
            with suppress(ApiError):
                return bool(condition(self.client.report()))
            return False

        await polling.until(is_met, timeout_s=TIMEOUT_S)
