"""The Events that the pod's launcher records while it runs no node."""

from types import SimpleNamespace

import pytest

from meshnet.node.pod import events
from meshnet.node.pod.environment import build_environment
from meshnet.troubles import Trouble
from support.kubernetes_api import MockApiServer

TROUBLE = Trouble("kubernetes-weave-running", "the port is in use", command="free the port")


@pytest.mark.parametrize("failures", [0, 1])
def test_a_lasting_trouble_is_recorded_once_despite_failures(tmp_path, monkeypatch, failures):
    with MockApiServer(tmp_path) as api:
        settings = build_environment(api.node_options("n1"), {}).config.settings
        recorder = events.EventRecorder(settings)
        if failures:
            api.fail(503, times=failures)
        for now in range(600):
            monkeypatch.setattr(events, "time", SimpleNamespace(monotonic=lambda now=now: now))
            recorder.report(TROUBLE)
        (event,) = api.list_objects("events")
        assert len(api.calls) == 1 + failures
    assert (event["type"], event["involvedObject"]["name"]) == ("Warning", "n1")
    assert TROUBLE.command in event["message"]
