"""A MAC address on the bridges of two hosts is reported, although meshnet attached neither port."""

from meshnet.cli.lab.mesh import LabMesh
from netns.fixtures.containers import container
from netns.fixtures.tools import get_report, wait_until
from support.matrix import deep_only
from support.troubles import list_own_troubles

MAC = "02:00:00:00:c1:0e"


@deep_only
def test_cloned_machine_is_reported_on_every_host(bridged: LabMesh) -> None:
    one, other, third = (host.namespace for host in bridged.hosts)
    with (
        container(one, 21, mac=MAC) as original,
        container(other, 22, mac=MAC) as clone,
        container(third, 23) as server,
    ):

        def is_reported() -> bool:
            for machine in (original, clone):
                machine.namespace.run("ping", "-nq", "-c2", "-i0.2", "-W0.2", server.ipv4)
            found = [list_own_troubles(get_report(host)) for host in bridged.hosts]
            return all(
                [(row["id"], row["about"].split()[:1]) for row in rows] == [("mac-conflict", [MAC])]
                for rows in found
            )

        wait_until(is_reported, 90, "the trouble on all hosts")
