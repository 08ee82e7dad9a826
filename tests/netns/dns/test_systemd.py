"""The DNS server's sockets across a restart of the installed service, under a real systemd."""

import dns.message
import pytest

from netns.fixtures.bare_host import COMMAND
from netns.fixtures.systemd import SystemdHost, find_skip_reason
from netns.fixtures.tools import udp_socket, wait_until
from support.matrix import deep_only

pytestmark = pytest.mark.skipif(
    bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
)


@deep_only
def test_query_that_is_sent_once_while_the_node_is_down_is_answered(site):
    def list_sockets(port=53):
        return host.check_output(f"ss -Hlutn 'sport = {port}'").splitlines()

    network = site.underlay.hosts[0]
    host = site.bare_host(1, SystemdHost)
    host.check_output(f"{COMMAND} install && ip netns add web && meshnet attach web")
    address = host.check_output("meshnet dns lookup web").split()[0]
    server = host.check_output("grep nameserver /etc/netns/web/resolv.conf").split()[1]
    count = len(list_sockets())
    # The next process of the node starts only once the test has removed /run/hold.
    hold = "[Service]\\nExecStartPre=/bin/sh -c 'while test -e /run/hold; do sleep 0.05; done'"
    drop_in = "/etc/systemd/system/meshnet.service.d"
    host.check_output(f'mkdir {drop_in}; printf "{hold}" > {drop_in}/hold.conf')
    host.check_output("systemctl daemon-reload")
    for stop in ("systemctl restart --no-block meshnet", "systemctl kill -s KILL meshnet"):
        host.check_output(f"touch /run/hold && {stop}")
        state = "systemctl show -P SubState meshnet"
        wait_until(lambda s=state: host.check_output(s) == "start-pre\n", 60, "the node's exit")
        with udp_socket(network, "0.0.0.0") as udp:
            udp.settimeout(60)
            udp.sendto(dns.message.make_query("web.mesh.internal", "A").to_wire(), (server, 53))
            host.check_output("rm /run/hold")
            assert str(dns.message.from_wire(udp.recv(512)).answer[0][0]) == address
        host.check_output("systemctl start meshnet")
        assert len(list_sockets()) == count

    host.check_output("meshnet install --dns-listen :5353")
    wait_until(lambda: not list_sockets(), 30, "the release of an obsolete port")
    wait_until(lambda: list_sockets(5353), 30, "the new sockets")
    host.check_output("meshnet install --no-dns")
    wait_until(lambda: not list_sockets(5353), 30, "the release of a disabled server's port")
