"""Many nodes of this release and of the previous one start together."""

from pathlib import Path

import pytest

from meshnet.cli.lab.mesh import LabMesh
from meshnet.core.discovery.join_burst import MIN_BURST_PEERS
from netns.fixtures.tools import assert_no_traceback, pings, wait_until
from support.former_release import LAST_RELEASE, environment_of_release
from support.matrix import deep_only


def mix_releases(old_parity) -> type[LabMesh]:
    """Return a lab class in which the hosts whose number has that parity run the last release."""
    environment = environment_of_release(LAST_RELEASE)

    class MixedMesh(LabMesh):
        def start_node(self, host, *options):
            with pytest.MonkeyPatch.context() as patch:
                if host.number % 2 == old_parity:
                    for key in ("PYTHONPATH", "PYTHONSAFEPATH"):
                        patch.setenv(key, environment[key])
                super().start_node(host, *options)

    return MixedMesh


def runs_last_release(host):
    return LAST_RELEASE in Path(f"/proc/{host.node.pid}/environ").read_text()


@deep_only
@pytest.mark.timeout(400)
@pytest.mark.parametrize(("degree", "old_parity"), [(32, 0), (8, 1)])
def test_burst_of_mixed_releases_forms_a_mesh(degree, old_parity):
    """The dialled node runs this release in the full mesh, and the previous in the partial one."""
    lab = mix_releases(old_parity)
    with lab(MIN_BURST_PEERS + 4, options=("--degree", str(degree))) as mesh:
        mesh.wait_full_mesh(180)
        *others, one, another = mesh.hosts
        assert runs_last_release(one) != runs_last_release(another)
        for source in (one, another):
            for host in others:
                wait_until(
                    lambda s=source, h=host: pings(s.namespace, h.overlay_ipv4), 60, "a ping"
                )
        for host in mesh.hosts:
            assert_no_traceback(host.log.read_text())
