"""Key rotation on running nodes loses no packets, and an invalid reload changes nothing."""

import base64
import os
import re
import signal
import time
from contextlib import ExitStack
from pathlib import Path

from meshnet.cli.lab.hosts import Underlay, terminate
from netns.fixtures.tools import Node, meshnet, wait_until

OVERLAY = "10.32.0.{}"
PINGS_AFTER_ROTATION = 150


def write_key(path: Path) -> Path:
    path.touch(mode=0o600)
    path.write_text(base64.b64encode(os.urandom(32)).decode() + "\n")
    return path


def test_key_rotation_by_sighup_and_reload_loses_no_ping(tmp_path: Path) -> None:
    old, new = write_key(tmp_path / "old"), write_key(tmp_path / "new")
    with Underlay(3) as underlay, ExitStack() as stack:
        nodes, files = [], []
        for number, host in enumerate(underlay.hosts, 1):
            files.append(tmp_path / f"{number}.toml")
            files[-1].write_text(f'key-file = ["{old}"]\n')
            options = ["--config", str(files[-1]), "--address", f"{OVERLAY.format(number)}/24"]
            if number > 1:
                options.append(Underlay.ipv4(1))
            if number < 3:
                node = Node(host, tmp_path / f"node{number}", *options)
                nodes.append(stack.enter_context(node))
        one = nodes[0]
        wait_until(lambda: len(established(one)) == 1, 10, "a session")
        ping_log = tmp_path / "ping"
        ping = one.namespace.start(
            *("ping", "-n", "-i", "0.02", OVERLAY.format(2)),
            stdout=stack.enter_context(ping_log.open("wb")),
        )
        stack.callback(terminate, [ping])
        wait_until(lambda: read_reply_numbers(ping_log), 10, "a ping reply")
        for step, keys in enumerate(((old, new), (new, old), (new,))):
            names = ", ".join(f'"{key}"' for key in keys)
            for node, file in zip(nodes, files, strict=False):
                file.write_text(f"key-file = [{names}]\n")
                if step == 1:
                    assert meshnet("reload", "--api", node.api).stdout == "reloaded\n"
                else:
                    assert node.process is not None
                    node.process.send_signal(signal.SIGHUP)
                wait_until(lambda: count_reloads(node) == step + 1, 5, "a reload")  # noqa: B023
            time.sleep(0.5)
        # Every ping must get a reply, from before the rotation until well after it.
        last = max(read_reply_numbers(ping_log)) + PINGS_AFTER_ROTATION
        wait_until(lambda: max(read_reply_numbers(ping_log)) > last, 60, "more ping replies")
        assert set(range(1, last + 1)) - read_reply_numbers(ping_log) == set()
        # From now on the old key is rejected and the new key is accepted.
        third = Node(underlay.hosts[2], tmp_path / "node3", *options)
        stack.enter_context(third)
        third.connection(lambda row: "wrong password" in row["reason"])
        files[2].write_text(f'key-file = ["{new}"]\n')
        third.stop()
        third.start()
        wait_until(lambda: len(established(third)) == 2, 15, "sessions with the new key")


def test_invalid_reload_fails_with_one_line_and_the_node_keeps_running(tmp_path: Path) -> None:
    key = write_key(tmp_path / "key")
    file = tmp_path / "meshnet.toml"
    file.write_text(f'key-file = ["{key}"]\n')
    options = ("--config", str(file), "--no-tap")
    with Underlay(1) as underlay, Node(underlay.hosts[0], tmp_path / "node", *options) as node:
        key.chmod(0o644)
        result = meshnet("reload", "--api", node.api)
        assert result.returncode == 1
        assert result.stderr.count("\n") == 1
        assert f"chmod 600 {key}" in result.stderr
        assert node.log_text().count("reload refused") == 1
        assert node.is_up
        assert not node.report()["open"]
        assert node.report()["secrets"] == 1
        assert node.stop() == 0


def read_reply_numbers(ping_log: Path) -> set[int]:
    """Return the sequence numbers of the echo replies in ping's output."""
    found = re.findall(r"bytes from \S+ icmp_seq=(\d+) ", ping_log.read_text())
    return set(map(int, found))


def established(node: Node) -> list[str]:
    rows = node.report()["connections"]
    return [row["peer"] for row in rows if row["state"] == "established"]


def count_reloads(node: Node) -> int:
    return node.log_text().count("settings reloaded")
