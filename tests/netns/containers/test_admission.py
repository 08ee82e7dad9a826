"""The admission of attachments, observed through a feature that stands in for network policy."""

import pytest

from meshnet.errors import ApiError
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.plugins import cni, cni_add, netavark
from netns.fixtures.tools import devices, wait_until

pytestmark = pytest.mark.usefixtures("podman_socket")

REFUSAL = "the rules are not in force"
FEATURE = f"""
from contextlib import asynccontextmanager
from meshnet.errors import TapError
from meshnet.feature import Feature, Parts
from meshnet.features.attach import provide_attach_hooks, provide_ports

@asynccontextmanager
async def run(node):
    admission, undescribed = await node.shared(provide_attach_hooks).start(), {{}}

    async def admit(ports, name):
        if ports.get_display_name(ports.attached[name].attachment.id) == "refused":
            raise TapError({REFUSAL!r})

    def observe():
        if (ports := node.shared(provide_ports).running) and ports.has_synced:
            for _, each in ports.attached.values():
                undescribed[str(each.addresses[0].ip)] = ports.is_undescribed(each.id)

    async def report(_):
        return undescribed

    admission.add_hook(admit)
    admission.set_label_keys(["com.example.operators.tier"], "observer")
    observe()  # The ports may have synced before this feature started.
    with admission.on_change.subscribe(observe):
        yield Parts(routes={{("GET", "/v1/undescribed"): report}})

FEATURE = Feature("observer", run)
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory, podman_socket):
    with Site(tmp_path_factory.mktemp("a"), hosts=1) as site:
        (feature := site.directory / "observer.py").write_text(FEATURE)
        site.one = site.host(1, *AUTO, "--feature", str(feature))
        site.one.address()
        yield site


def get_state(host):
    return devices(host.namespace), host.get_allocations(), host.get_endpoints()


def test_refused_attach_leaves_nothing_behind_and_shows_the_reason(site):
    host, box = site.one, site.box()
    before = get_state(host)
    with pytest.raises(ApiError, match=REFUSAL):
        host.attach(box, names=["refused"])
    assert get_state(host) == before
    status, result = cni(host, "ADD", box, variables={"CNI_ARGS": "K8S_POD_NAME=refused"})
    assert (status, result["msg"], get_state(host)) == (1, REFUSAL, before)
    assert netavark(host, "setup", box, container_name="refused") == (1, {"error": REFUSAL})
    assert (get_state(host), devices(box)) == (before, {"lo"})


def test_refused_change_restores_the_attachment(site):
    host = site.one
    box = host.attach(site.box(), names=["kept"])
    before = get_state(host)
    with pytest.raises(ApiError, match=REFUSAL):
        host.attach(box, "10.32.77.7/12", names=["refused"])
    assert get_state(host) == before
    assert box.reaches(host.address())


def test_label_that_a_policy_names_precedes_shorter_cni_labels(site):
    labels = {f"k{n}": "v" for n in range(400)} | {"com.example.operators.tier": "database"}
    pairs = [{"key": key, "value": value} for key, value in labels.items()]
    cni_add(site.one, box := site.box(), args={"cni": {"labels": pairs}})
    replicated = site.one.get_endpoints()[box.address]["labels"]
    assert replicated["com.example.operators.tier"] == "database"
    assert len(replicated) < len(labels)


def test_only_containers_with_unknown_labels_are_undescribed(site):
    host, expected = site.one, {}
    process = host.attach(site.box()).address
    pod = "K8S_POD_NAME=web;K8S_POD_NAMESPACE=shop;K8S_POD_UID=1"
    for container, arguments, is_undescribed in (
        ("a" * 64, "IgnoreUnknown=1;K8S_POD_NAME=podman", True),
        ("b" * 64, pod, False),
        ("c" * 64, "", False),
        ("default-" + "d" * 64, "", False),  # nerdctl and ctr
        ("5b1c3a0e-7f6d-4c2b-9a8e-0d1f2e3c4b5a", "", False),  # Nomad
    ):
        variables = {"CNI_CONTAINERID": container, "CNI_ARGS": arguments}
        cni_add(host, box := site.box(), variables=variables)
        expected[box.address] = is_undescribed
    [interface] = netavark(host, "setup", site.box())[1]["interfaces"].values()
    expected[interface["subnets"][0]["ipnet"].partition("/")[0]] = True

    def check(containers):
        seen = wait_until(lambda: host.call_api("GET", "undescribed"), 30, "a sync of the ports")
        assert seen.items() >= (containers | {process: False}).items()

    check(expected)
    host.kill()
    host.start()
    check(expected)
    host.lose_state()
    for _ in range(2):
        host.start()
        check(dict.fromkeys(expected, True))
        host.kill()
