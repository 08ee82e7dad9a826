"""A test host that has been closed leaves no process of its own, and kills no other host's."""

import secrets

from netns.fixtures.attaching import Site
from netns.fixtures.tools import marked_processes, wait_until

# A daemon with a child in namespaces of its own, like a container runtime's shim.
DAEMON = "setsid -f sh -c 'unshare --mount --net sleep 300 & exec sleep 300' >/dev/null 2>&1"


def start_daemon(run):
    """Start a daemon with the function ``run``, and return the mark of its processes."""
    mark = secrets.token_hex(8)
    run(f"MARK={mark} {DAEMON}")
    wait_until(lambda: [*marked_processes(mark).values()] == ["sleep 300 "] * 2, 10, "the daemon")
    return mark


def test_closed_bare_host_leaves_only_the_processes_of_other_hosts(bare_hosts):
    closed, other = (start_daemon(host.check_output) for host in bare_hosts)
    bare_hosts[0].close()
    assert marked_processes(closed) == {}
    assert len(marked_processes(other)) == 2


def test_closed_site_leaves_no_process_on_its_hosts(scratch):
    with Site(scratch, 1) as site:
        mark = start_daemon(lambda line: site.underlay.hosts[0].run("sh", "-c", line))
    assert marked_processes(mark) == {}
