"""The metadata that meshnet extracts from the inspect documents of Docker and podman."""

import pytest

from meshnet.containers.labels import ContainerDescription, describe_container, infer_project


def describe(state=None, host_config=None, **config):
    document = {"Config": {"Image": "nginx", **config}, "State": state, "HostConfig": host_config}
    return describe_container(document)


def test_a_container_without_optional_metadata_has_only_an_image():
    assert describe(Labels=None) == ContainerDescription("nginx")


@pytest.mark.parametrize("key", ["com.docker.compose.project", "io.podman.compose.project"])
def test_the_project_comes_from_either_compose_tool_even_if_its_label_is_not_selected(key):
    labels = {f"k{n}": "v" for n in range(300)} | {key: "shop"}
    assert describe(Labels=labels).project == "shop"


@pytest.mark.parametrize("key", ["Health", "Healthcheck"])
@pytest.mark.parametrize(
    ("status", "health"),
    [(each, each) for each in ("starting", "healthy", "unhealthy")]
    + [(each, "") for each in ("", "none", "stopped")],
)
def test_health_is_empty_unless_a_health_check_runs(key, status, health):
    assert describe({key: {"Status": status}}).health == health


def test_the_host_name_is_qualified_by_the_domain_name_and_is_never_the_hosts():
    assert describe(Hostname="db", Domainname="").hostname == "db"
    assert describe(Hostname="db", Domainname="shop.test").hostname == "db.shop.test"
    assert describe(Hostname="db", DomainName="shop.test").hostname == "db.shop.test"
    assert describe(host_config={"UTSMode": "host"}, Hostname="server1").hostname == ""


@pytest.mark.parametrize("text", ["a" * 256, "a\nb", "\ud800"])
def test_text_that_peers_would_reject_is_omitted(text):
    described = describe(Hostname=text, Labels={"com.docker.compose.project": text})
    assert described == ContainerDescription("nginx")


@pytest.mark.parametrize(
    ("names", "project"),
    [
        (["shop_db_1", "db"], "shop"),
        (["my-shop-main-db-12", "db", "main-db"], "my-shop"),
        (["shop_db_1"], ""),
        (["db-1", "db"], ""),
        (["shop-db", "db"], ""),
        ([], ""),
    ],
)
def test_the_project_is_inferred_only_from_a_compose_name_with_its_service_alias(names, project):
    assert infer_project(names) == project
