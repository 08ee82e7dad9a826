"""Selection of the container labels that are replicated to all hosts."""

from hypothesis import given
from hypothesis import strategies as st

from meshnet.containers.labels import (
    describe_container,
    may_be_truncated,
    select_labels,
)

NEEDED = (
    "com.docker.compose.service",
    "io.podman.compose.service",
    "com.docker.swarm.service.name",
    "app.kubernetes.io/name",
    "app",
    "k8s-app",
    "io.kubernetes.pod.name",
    "io.kubernetes.pod.namespace",
)


def test_service_and_pod_labels_take_priority_over_shorter_labels() -> None:
    needed, others = dict.fromkeys(NEEDED, "s" * 63), {f"k{n}": "v" for n in range(500)}
    selected = select_labels(others | needed)
    assert dict(selected).items() >= needed.items()
    assert 1000 < sum(len(f"{key}={value}, ") for key, value in selected) <= 1024


def test_oversized_and_invalid_labels_are_dropped() -> None:
    labels = {"app": "x" * 300, "k8s-app": "a\nb", "half": "\ud800", "tier": "back"}
    description = describe_container({"Config": {"Image": "nginx", "Labels": labels}})
    assert (description.image, description.labels) == ("nginx", (("tier", "back"),))


@given(
    st.dictionaries(st.text("abc", min_size=1, max_size=60), st.text("xyz", max_size=190)),
    st.integers(1, 200),
)
def test_label_that_a_policy_names_is_selected_and_outlasts_a_restart(others, size) -> None:
    labels = others | {f"k{n}": "v" for n in range(200)} | {"tier": "t" * size}
    selected = select_labels(labels, ["tier"])
    assert dict(selected)["tier"] == labels["tier"]
    assert may_be_truncated(selected)
    assert may_be_truncated(select_labels(labels))
    assert select_labels(labels, (), selected) == selected
