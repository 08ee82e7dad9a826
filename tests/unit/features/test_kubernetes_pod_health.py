"""A pod's readiness becomes the health of its endpoint record."""

import time
from datetime import UTC, datetime

import pytest

from meshnet.features.endpoints import Entry
from meshnet.features.kubernetes.api.records import parse_pod
from meshnet.features.kubernetes.pods import describe_pod
from support.kubernetes_objects import make_pod


def format_ago(seconds: float) -> str:
    return datetime.fromtimestamp(time.time() - seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


@pytest.mark.parametrize(
    ("run", "age_s", "unready_s", "health"),
    [
        ({"ready": True}, 10, 5, "healthy"),
        ({}, 10, 20, "starting"),
        ({}, 400, 410, "unhealthy"),
        ({}, 10, 2, "unhealthy"),
        ({"restartCount": 2}, 10, 20, "starting"),
        ({"restartCount": 2, "state": {"waiting": {}}}, 10, 20, "unhealthy"),
        ({"state": {"waiting": {"reason": "ContainerCreating"}}}, 0, 400, "starting"),
        ({"state": {"waiting": {"reason": "ImagePullBackOff"}}}, 0, 20, "unhealthy"),
    ],
)
def test_readiness_becomes_health(run, age_s, unready_s, health):
    pod = make_pod("web", "n1", uid="uid-1")
    pod["spec"]["containers"][0]["readinessProbe"] = {"periodSeconds": 100}
    run = {"name": "main", "state": {"running": {"startedAt": format_ago(age_s)}}} | run
    condition = {"type": "ContainersReady", "lastTransitionTime": format_ago(unready_s)}
    pod["status"] = {"containerStatuses": [run], "conditions": [condition]}
    assert describe_pod(Entry("web"), parse_pod(pod)).health == health
    assert parse_pod(pod).restarts == run.get("restartCount", 0)
    pod["metadata"]["deletionTimestamp"] = format_ago(0)
    assert describe_pod(Entry("web", health="healthy"), parse_pod(pod)).health == "healthy"
