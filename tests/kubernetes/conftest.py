"""The cluster that the tier's tests share.

A test may leave nodes added, deleted or powered off, the API server stopped, and the DaemonSet
changed or deleted: the fixture `add_on` restores these before the next test. A test must undo its
other changes, or have the marker `last`.

The cluster is dual-stack, unless CLUSTER_FAMILIES is 4, 6 or 6,4. The connectivity and policy tests
run on any cluster, and the others need IPv4 as the primary family.

If CLUSTER_DIR names a cluster that was started manually, the tests use it and leave it running.
With CLUSTER_INSTALLER=kubeadm, kubeadm creates the cluster for the connectivity and policy tests.
"""

import contextlib
import os
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kubernetes.addon import DAEMON_SET, AddOn
from kubernetes.cluster import Cluster, find_skip_reason, parse_families
from kubernetes.images import MESHNET_IMAGE, Image, build_meshnet_image
from kubernetes.kubeadm import KubeadmCluster, find_kubeadm_skip_reason, open_cluster
from kubernetes.machine import read_machine_settings
from kubernetes.workloads import Pod, ensure_standard_pods

_HERE = Path(__file__).parent
_MANUAL_CLUSTER = os.environ.get("CLUSTER_DIR")
_FAMILIES = os.environ.get("CLUSTER_FAMILIES")
# The first test also builds the image and starts the cluster.
_TEST_TIMEOUT_S = 900
_IS_KUBEADM = os.environ.get("CLUSTER_INSTALLER") == "kubeadm"

collect_ignore_glob = [] if _IS_KUBEADM else ["*_kubeadm.py"]


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "last: may leave the Kubernetes test cluster unusable")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    reason = find_skip_reason() or (find_kubeadm_skip_reason() if _IS_KUBEADM else None)
    for item in items:
        if item.path.is_relative_to(_HERE):
            item.add_marker(pytest.mark.timeout(_TEST_TIMEOUT_S))
            if reason:
                item.add_marker(pytest.mark.skip(reason=reason))
    items.sort(key=lambda item: item.get_closest_marker("last") is not None)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, object]:
    """Add the cluster's state and the add-on's logs to the report of a failure."""
    report = yield
    cluster = getattr(item, "funcargs", {}).get("cluster")
    if report.failed and cluster is not None and cluster.hub.is_running:
        report.sections.append(("cluster", AddOn(cluster).describe()))
    return report


@pytest.fixture(scope="session")
def _cluster_and_image() -> Iterator[tuple[Cluster, Image]]:
    settings, families = read_machine_settings(), parse_families(_FAMILIES or "4,6")
    with contextlib.ExitStack() as stack:
        if _MANUAL_CLUSTER:
            cluster = open_cluster(Path(_MANUAL_CLUSTER).resolve())
            assert not _FAMILIES or cluster.families == families, "CLUSTER_DIR has other families"
            image = build_meshnet_image(cluster.scratch, quick=True)
        else:
            installer = KubeadmCluster if _IS_KUBEADM else Cluster
            cluster = stack.enter_context(installer.create_temporary())
            with ThreadPoolExecutor(1) as pool:
                build = pool.submit(build_meshnet_image, cluster.scratch)
                cluster.up(families=families)
            image = build.result()
            # The add-on must also work on a host that has none of the reference plugins.
            cluster.host("n3").shell("rm /opt/cni/bin/*")
        is_new = cluster.load_image(MESHNET_IMAGE, image)
        if is_new and cluster.kubectl("get", *DAEMON_SET, "--ignore-not-found"):
            AddOn(cluster).restart()
        yield cluster, image
    after = read_machine_settings()
    # The kernel adds sysctls when it loads a module on demand.
    assert {path: after.get(path) for path in settings} == settings, "the machine was changed"


@pytest.fixture(scope="session")
def cluster(_cluster_and_image: tuple[Cluster, Image]) -> Cluster:
    """The shared cluster, as the previous test left it."""
    return _cluster_and_image[0]


@pytest.fixture(scope="session")
def image(_cluster_and_image: tuple[Cluster, Image]) -> Image:
    """The image that deploy/Containerfile produces."""
    return _cluster_and_image[1]


@pytest.fixture(scope="session")
def shared_add_on(cluster: Cluster) -> AddOn:
    """The add-on, for fixtures of a wider scope, which call `restore` themselves."""
    return AddOn(cluster)


@pytest.fixture
def add_on(shared_add_on: AddOn) -> AddOn:
    """The shipped manifest on the nodes n1 to n3, which are Ready and connected."""
    shared_add_on.restore()
    return shared_add_on


@pytest.fixture
def pods(add_on: AddOn) -> dict[str, Pod]:
    """The ready pods a and b on n1, c on n2 and d on n3, and a web server on the host `out`."""
    return ensure_standard_pods(add_on.cluster)
