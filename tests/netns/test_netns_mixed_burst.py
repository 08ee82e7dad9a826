"""Many nodes of this release and of the previous one start together."""

from __future__ import annotations

import pytest

from meshnet.core.discovery.join_burst import MIN_BURST_PEERS
from netns.paths import mix_releases
from netns.tools import assert_no_traceback, pings, wait_until
from support.matrix import deep_only


@deep_only
@pytest.mark.timeout(400)
@pytest.mark.parametrize(("degree", "old_parity"), [(32, 0), (8, 1)])
def test_burst_of_mixed_releases_forms_a_mesh(degree, old_parity, tmp_path):
    """The dialled node runs this release in the full mesh, and the previous in the partial one."""
    lab = mix_releases(tmp_path, lambda number: number % 2 == old_parity)
    with lab(MIN_BURST_PEERS + 4, options=("--degree", str(degree))) as mesh:
        mesh.wait_full_mesh(180)
        *others, one, another = mesh.hosts
        assert one.report().keys() != another.report().keys(), "the releases must differ"
        for source in (one, another):
            for host in others:
                wait_until(
                    lambda s=source, h=host: pings(s.namespace, h.overlay_ipv4), 60, "a ping"
                )
        for host in mesh.hosts:
            assert_no_traceback(host.log.read_text())
