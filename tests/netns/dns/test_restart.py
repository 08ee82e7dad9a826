"""Names keep resolving while a node is upgraded or restarted, and end with a stopped node."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import dns.message
import dns.rcode
import pytest

from netns.fixtures.attaching import AUTO, CURRENT_RELEASE
from netns.fixtures.naming import attach_container, find_skip_reason
from netns.fixtures.tools import udp_socket, wait_until
from support.former_release import LAST_RELEASE
from support.matrix import deep_only

pytestmark = pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason())

NAMES = ("db", "host-2", "printer")


def send_query(udp, name):
    """Return the response code for a mesh name, or None if the server does not respond."""
    query = dns.message.make_query(f"{name}.mesh.internal", "A")
    with contextlib.suppress(OSError):
        udp.send(query.to_wire())
        while not query.is_response(response := dns.message.from_wire(udp.recv(512))):
            pass
        return response.rcode() if response.answer or response.rcode() else "NODATA"
    return None


@deep_only
def test_names_resolve_during_an_upgrade_and_restarts_and_end_after_a_shutdown(site):
    one = site.host(1, *AUTO)
    other = site.host(2, *AUTO, target=1, release=site.unpack_release(LAST_RELEASE))
    client = attach_container(site, one, "client")
    db = attach_container(site, other, "db")
    other.run_json("dns", "add", "printer", "192.168.5.1")
    udp = site.enter_context(udp_socket(client.box))
    udp.settimeout(5)
    udp.connect((one.address(), 53))
    wait_until(lambda: {send_query(udp, n) for n in NAMES} == {dns.rcode.NOERROR}, 30, "the names")
    done, results = threading.Event(), []

    def query_continuously():
        while not done.wait(0.01):
            results.extend((name, send_query(udp, name)) for name in NAMES)

    with ThreadPoolExecutor() as pool:
        querying = pool.submit(query_continuously)
        try:
            for host in (other, other, one):
                host.switch_release(CURRENT_RELEASE)
                assert client.box.reaches(db.box.address, 30)
                count = len(results) + 10 * len(NAMES)
                wait_until(lambda count=count: len(results) >= count, 60, "more responses")
        finally:
            done.set()
        querying.result()
    assert {each for each in results if each[1] not in (dns.rcode.NOERROR, None)} == set()

    # A name that is added while the local node is down is delayed, but not denied.
    assert one.stop() == 0
    other.run_json("dns", "add", "scanner", "192.168.5.2")
    one.start()
    final = (dns.rcode.NOERROR, dns.rcode.NXDOMAIN)
    [code] = wait_until(lambda: {send_query(udp, "scanner")} & {*final}, 30, "a response")
    assert code == dns.rcode.NOERROR

    assert other.stop() == 0
    wait_until(lambda: send_query(udp, "db") == dns.rcode.NXDOMAIN, 45, "the withdrawal")
