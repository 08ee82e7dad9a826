"""Benchmarks the node's CPU time for one CNI ADD and DEL, with few and with many containers."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshnet.client import Client
from meshnet.containers.interface_key import InterfaceKey
from meshnet.containers.plugin_common import attach_interface, detach_ports
from meshnet.linux.netns import get_netns_path
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.tools import find_skip_reason, in_namespace
from support.processes import cpu_with_children_s

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
    ),
]

FEW, MANY = 20, 960
SAMPLES = 40
# Longer than the node debounces kernel notifications, so that no two operations share their work.
INTERVAL_S = 0.25
MAX_RATIO = 1.5


def build_key(number):
    return InterfaceKey("cni", "mesh", f"c{number}", "eth0")


def add(host, number, box):
    """Attach a namespace as the CNI plugin does, with egress, DNS and a name."""
    params = {"own_names": [f"web-{number}"]}
    attach_interface(Client(host.api), build_key(number), get_netns_path(box.pid), params)


def delete(host, number, _box):
    in_namespace(host.namespace, lambda: detach_ports(Client(host.api), build_key(number).port))


def measure_cpu_ms(operation, host, boxes):
    """Return the mean CPU time per operation of the node and its children, less their idle time."""
    time.sleep(2)
    idle_from_s = cpu_with_children_s(host.process.pid)
    time.sleep(INTERVAL_S * len(boxes))
    before_s = cpu_with_children_s(host.process.pid)
    for number, box in boxes.items():
        operation(host, number, box)
        time.sleep(INTERVAL_S)
    busy_s = cpu_with_children_s(host.process.pid) - before_s
    return 1000 * (busy_s - (before_s - idle_from_s)) / len(boxes)


@pytest.mark.timeout(1200)
def test_cost_of_add_does_not_grow_with_the_containers(tmp_path_factory):
    costs_ms, attached = {}, 0
    with Site(tmp_path_factory.mktemp("a")) as site:
        host = site.host(1, *AUTO)
        for count in (FEW, MANY):
            # A namespace dies with the thread that creates it, so the pool only attaches.
            with ThreadPoolExecutor(8) as pool:
                adds = [pool.submit(add, host, n, site.box()) for n in range(attached, count)]
            for each in adds:
                each.result()
            attached, samples = count, {count + n: site.box() for n in range(SAMPLES)}
            costs_ms[count] = [measure_cpu_ms(each, host, samples) for each in (add, delete)]
            print("\n{} containers: ADD {:.1f} ms, DEL {:.1f} ms".format(count, *costs_ms[count]))
    assert costs_ms[MANY][0] < MAX_RATIO * costs_ms[FEW][0]
