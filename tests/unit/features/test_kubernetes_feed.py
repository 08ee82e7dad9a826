"""The API helper's queue of facts for the policy engine."""

import pytest

from meshnet.features.kubernetes.api import feed
from meshnet.features.kubernetes.api.messages import Barrier
from meshnet.features.kubernetes.api.records import (
    KubernetesNetworkPolicy,
    KubernetesPod,
    parse_pod,
)
from meshnet.features.policy import NETWORK_POLICY, POD, PodFact
from support.kubernetes_objects import make_pod

WEB = KubernetesPod("shop", "web", "uid-1")


class Subscriber:
    def __init__(self):
        self.batches = []
        self.feed = feed.FactFeed(self.batches.append)

    def put_pod(self, pod):
        self.feed.handle_change("pods", "shop/web", pod)

    def put_policy(self, name, spec):
        self.feed.handle_change("networkpolicies", name, spec and KubernetesNetworkPolicy(spec))

    def drain(self, subscription=1):
        """Pull until the queue is empty, and return all facts since the last call."""
        count = -1
        while count != len(self.batches):
            count = len(self.batches)
            self.feed.handle_pull(subscription)
        facts = [fact for batch in self.batches for fact in batch.facts]
        self.batches.clear()
        return facts


@pytest.fixture
def subscriber():
    return Subscriber()


def test_nothing_is_sent_without_a_subscription_or_beyond_one_batch_per_pull(subscriber):
    for number in range(1000):
        subscriber.put_policy(f"shop/{number}", "{}")
    assert subscriber.batches == []
    subscriber.feed.handle_pull(1)
    subscriber.put_pod(WEB)
    (batch,) = subscriber.batches
    assert 0 < len(batch.facts) < 1000
    assert len(subscriber.drain()) == 1001
    subscriber.feed.handle_pull(0)
    subscriber.put_pod(None)
    assert subscriber.batches == []
    assert len(subscriber.drain(2)) == 1000


def test_changes_and_barriers_keep_their_order(subscriber):
    subscriber.put_policy("shop/old", "1")
    subscriber.feed.handle_pull(1)
    subscriber.put_policy("shop/old", "2")
    subscriber.put_policy("shop/new", "3")
    subscriber.feed.handle_barrier(Barrier(7))
    subscriber.put_policy("shop/old", None)
    subscriber.feed.handle_pull(1)
    assert [batch.barrier for batch in subscriber.batches] == [0, 7]
    assert [value for _, _, value in subscriber.batches[1].facts] == ["2", "3"]
    assert subscriber.drain()[-1] == (NETWORK_POLICY, "shop/old", None)


def test_only_a_live_pod_on_the_pod_network_has_a_fact_under_its_uid(subscriber):
    fact = PodFact("shop", "web")
    subscriber.drain()
    for pod, expected in (
        (WEB, [(POD, "uid-1", fact)]),
        (WEB._replace(image="other", is_running=True), []),
        (WEB._replace(uid="uid-2"), [(POD, "uid-1", None), (POD, "uid-2", fact)]),
        (WEB._replace(uid="uid-2", is_finished=True), [(POD, "uid-2", None)]),
        (WEB._replace(has_host_network=True), []),
        (None, []),
    ):
        subscriber.put_pod(pod)
        assert subscriber.drain() == expected


def test_subscriber_that_falls_behind_is_told_to_start_again(subscriber, monkeypatch):
    monkeypatch.setattr(feed, "MAX_QUEUED_CHANGES", 5)
    subscriber.feed.handle_pull(1)
    for number in range(20):
        subscriber.put_policy("shop/busy", str(number))
    subscriber.feed.handle_pull(1)
    assert [batch.has_overflowed for batch in subscriber.batches] == [False, True]
    subscriber.batches.clear()
    assert subscriber.drain(2) == [(NETWORK_POLICY, "shop/busy", "19")]


def test_named_ports_of_all_containers_are_recorded():
    pod = make_pod("web", "n1", uid="uid-1")
    ports = [{"name": "web", "containerPort": 80}, {"containerPort": 81}]
    pod["spec"]["containers"][0]["ports"] = ports
    sidecar = {"name": "dns", "containerPort": 53, "protocol": "UDP"}
    pod["spec"]["initContainers"] = [{"name": "sidecar", "ports": [sidecar]}]
    assert parse_pod(pod).ports == (("web", "tcp", 80), ("dns", "udp", 53))


@pytest.mark.parametrize("phase", ["Pending", "Running", "Unknown", "Succeeded", "Failed"])
def test_terminating_pod_is_finished_only_in_a_final_phase(phase):
    pod = make_pod("web", "n1", uid="uid-1", deletionTimestamp="2026-01-01T00:00:00Z")
    is_finished = parse_pod(pod | {"status": {"phase": phase}}).is_finished
    assert is_finished == (phase in ("Succeeded", "Failed"))


def test_pod_cannot_take_the_uid_of_another_through_the_mirror_annotation():
    annotations = {"kubernetes.io/config.mirror": "5b1c7a52-8a0e-4d57-9a35-0f1f3c1d2e4b"}
    assert parse_pod(make_pod("web", "n1", uid="own", annotations=annotations)).uid == "own"
