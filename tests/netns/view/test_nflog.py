"""An NFLOG socket counts an overflow, and ends with the samples that directly preceded it."""

import contextlib
import subprocess
from functools import partial

import pytest

from meshnet.linux.firewall import nflog
from netns.fixtures.attaching import Site
from netns.fixtures.tools import in_namespace, udp_socket

BATCH_SIZE = 24
BURST = 100 * BATCH_SIZE


@pytest.mark.parametrize("sent_during_read", [0, 1])
def test_samples_after_an_overflow_are_not_read_last(tmp_path, monkeypatch, sent_during_read):
    with Site(tmp_path, 1) as site:
        namespace = site.underlay.hosts[0]
        log = in_namespace(namespace, partial(nflog.LogSocket, 0, 112, 1024, BATCH_SIZE))
        site.enter_context(contextlib.closing(log))
        chain = f"type filter hook output priority 0; udp dport 9 log group {log.group};"
        command = namespace.command("nft", f"table ip test {{ chain output {{ {chain} }}; }}")
        subprocess.run(command, check=True)
        udp = site.enter_context(udp_socket(namespace, "127.0.0.1", 9))
        batches, parse_messages = [], nflog.parse_messages

        def send(payload, count):
            for _ in range(count):
                udp.sendto(payload, udp.getsockname())

        def parse_and_send(batch):
            batches.append(batch)
            if len(batches) == 5:  # The queue has room again.
                send(b"late", sent_during_read)
            return parse_messages(batch)

        monkeypatch.setattr(nflog, "parse_messages", parse_and_send)
        send(b"burst", BURST)
        send(b"late", BATCH_SIZE - 1)
        late = BATCH_SIZE - 1 + sent_during_read
        sampled, queued = log.read_counts()
        assert queued < sampled == BURST + late
        is_late = [frame.endswith(b"late") for frame, _ in log.read(queued)]
        assert is_late == [True] * late + [False] * (queued - late)
