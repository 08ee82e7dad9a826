"""The records of Kubernetes objects, the API settings, and the messages of the API helper."""

from ipaddress import ip_address
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.containers.labels import (
    POD_NAME,
    POD_NAMESPACE,
    POD_UID,
    POD_WORKLOAD,
    PROJECT_LABELS,
    find_project,
)
from meshnet.errors import ConfigError
from meshnet.features.endpoints import Entry
from meshnet.features.endpoints.entry import pack_entry, parse_entry
from meshnet.features.kubernetes import API_SERVER, FEATURE, NODE_NAME
from meshnet.features.kubernetes.api import messages
from meshnet.features.kubernetes.api.config import find_server_url, read_credential
from meshnet.features.kubernetes.api.records import KubernetesPod, parse_node, parse_pod
from meshnet.features.kubernetes.pods import (
    UNATTACHED_DELAY_S,
    PodIndex,
    UnattachedPods,
    describe_pod,
)
from meshnet.features.view.facts import EndpointFact
from meshnet.features.view.model.entities import get_service_name
from meshnet.settings.setting import Settings
from support.kubernetes_objects import make_node, make_pod

ENTRY = Entry("port/cni/meshnet/1/eth0", "container", addresses=(ip_address("10.32.0.5"),))
WEB = KubernetesPod("shop", "web-0", "uid-2", "n1", ("10.32.0.5",))


@pytest.mark.parametrize(
    ("owner", "labels", "workload"),
    [
        ("ReplicaSet/web-5d9c7b", {"pod-template-hash": "5d9c7b"}, "Deployment/web"),
        ("ReplicaSet/web-5d9c7b", {}, "ReplicaSet/web-5d9c7b"),
        ("Job/backup-29971234", {}, "CronJob/backup"),
        ("Job/backup-20260131", {}, "Job/backup-20260131"),
        ("StatefulSet/db", {}, "StatefulSet/db"),
        ("DaemonSet/logs", {}, "DaemonSet/logs"),
        ("Node/n1", {}, "StaticPod/pod"),
        ("", {}, ""),
    ],
)
def test_workload_is_the_top_level_controller(owner, labels, workload):
    pod = make_pod("pod-n1", "n1", owner=owner, labels=labels, uid="u")
    assert parse_pod(pod).workload == workload


def test_mirror_pod_has_the_uid_of_its_static_pod():
    pod = make_pod("etcd-n1", "n1", uid="mirror", annotations={"kubernetes.io/config.mirror": "h"})
    assert parse_pod(pod).uid == "h"


def test_image_is_that_of_the_default_container():
    annotations = {"kubectl.kubernetes.io/default-container": "main"}
    pod = make_pod("web", "n1", image="web:1", uid="u", annotations=annotations)
    pod["spec"]["containers"].insert(0, {"name": "proxy", "image": "proxy:1"})
    assert parse_pod(pod).image == "web:1"


def test_node_has_its_valid_internal_addresses_or_else_its_external_ones():
    node = make_node("n1", "192.0.2.1", "-x", "FD00::1", "192.0.2.1", uid="u")
    node["status"]["addresses"].append({"type": "ExternalIP", "address": "198.51.100.1"})
    assert parse_node(node).addresses == ("192.0.2.1", "fd00::1")
    del node["status"]["addresses"][:4]
    assert parse_node(node).addresses == ("198.51.100.1",)


@pytest.mark.parametrize(
    ("uid", "pod", "is_match"),
    [
        ("uid-2", WEB._replace(addresses=()), True),
        ("uid-1", WEB, False),
        ("", WEB, True),
        ("", WEB._replace(addresses=("10.32.0.6",)), False),
        ("", WEB._replace(namespace="other"), False),
    ],
)
def test_pod_of_the_same_name_is_told_apart_by_uid_or_address(uid, pod, is_match):
    labels = {POD_NAME: "web-0", POD_NAMESPACE: "shop"} | ({POD_UID: uid} if uid else {})
    found = PodIndex([pod]).find(ENTRY.replaced(labels=tuple(labels.items())))
    assert found == (pod if is_match else None)


@given(
    st.dictionaries(
        st.sampled_from([POD_NAME, POD_NAMESPACE, POD_UID, POD_WORKLOAD, *PROJECT_LABELS])
        | st.text(max_size=300),
        st.text(max_size=63),
        max_size=60,
    ),
    st.text(max_size=300),
)
def test_any_pod_yields_a_valid_stable_record_with_its_true_identity(labels, image):
    pod = WEB._replace(labels=tuple(labels.items()), image=image)
    entry = describe_pod(ENTRY, pod)
    assert parse_entry(pack_entry(entry)) == entry == describe_pod(entry, pod)
    assert PodIndex([pod]).find(entry) == pod
    assert dict(entry.labels)[POD_NAMESPACE] == "shop"
    assert dict(entry.labels)[POD_NAME] == "web-0"
    assert POD_WORKLOAD not in dict(entry.labels)
    assert not find_project(dict(entry.labels))


@pytest.mark.parametrize(
    ("namespace", "labels", "service"),
    [("default", (), "db-2"), ("shop", (), "db-2.shop"), ("shop", (("app", "sql"),), "sql.shop")],
)
def test_live_view_groups_pods_by_workload_and_namespace(namespace, labels, service):
    pod = WEB._replace(namespace=namespace, labels=labels, workload="StatefulSet/db-2")
    labels = dict(describe_pod(ENTRY, pod).labels)
    assert get_service_name(EndpointFact("peer", "id", "container", 0, labels, (), ())) == service


@pytest.mark.slow
@given(st.text(), st.lists(st.tuples(st.text(), st.text()), max_size=3))
def test_message_survives_but_no_part_of_it_is_taken_for_one(key, labels):
    message = messages.Updated("pods", key, WEB._replace(labels=tuple(labels)))
    (line,) = filter(None, messages.CODEC.pack(message).split(b"\n"))
    assert messages.CODEC.parse(line) == message
    for cut in range(1, len(line)):
        assert messages.CODEC.parse(line[:cut]) is messages.CODEC.parse(line[cut:]) is None


@pytest.mark.parametrize(
    "url", ["http://a", "a:6443", "https://", "https://a:x", "https://u:p@a", "https://a/?x", " "]
)
def test_invalid_api_server_is_refused(url):
    with pytest.raises(ValueError, match="HTTPS"):
        API_SERVER.parse(url)


@pytest.mark.parametrize("name", ["../secrets", "N1", "a b", "a\n", "a" * 254])
def test_invalid_node_name_is_refused(name):
    with pytest.raises(ValueError, match="Node"):
        NODE_NAME.parse(name)


def test_api_server_without_a_node_name_is_refused():
    with pytest.raises(ConfigError, match=NODE_NAME.option):
        FEATURE.check(Settings({API_SERVER.name: "https://192.0.2.1"}))


@pytest.mark.parametrize("setting", FEATURE.settings[1:], ids=lambda setting: setting.name)
def test_option_of_the_add_on_is_refused_without_a_node_name(setting):
    value = "https://api.example" if setting is API_SERVER else Path("/elsewhere")
    FEATURE.check(Settings({setting.name: value, NODE_NAME.name: "n1"}))
    with pytest.raises(ConfigError, match=setting.option):
        FEATURE.check(Settings({setting.name: value}))


def test_each_unattached_pod_has_its_own_delay():
    unattached, pod = UnattachedPods(), WEB._replace(is_running=True)
    unattached.update([pod], 0)
    unattached.update([pod._replace(uid="successor")], 1)
    assert not list(unattached.find_troubles(UNATTACHED_DELAY_S))
    assert list(unattached.find_troubles(UNATTACHED_DELAY_S + 1))


def test_in_cluster_address_is_the_default(monkeypatch):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "fd00::1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "6443")
    assert find_server_url("") == "https://[fd00::1]:6443"
    assert find_server_url("https://api.example") == "https://api.example"
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST")
    with pytest.raises(ConfigError, match=API_SERVER.option):
        find_server_url("")


def test_token_may_have_a_bom_and_a_line_ending_but_no_second_line(tmp_path):
    (tmp_path / "token").write_bytes(b"\xef\xbb\xbfsecret\r\n\r\n")
    assert read_credential(tmp_path, "token") == "secret"
    (tmp_path / "token").write_text("s3cr3t\nHeader: x")
    with pytest.raises(ConfigError) as raised:
        read_credential(tmp_path, "token")
    assert "s3cr3t" not in str(raised.value)
