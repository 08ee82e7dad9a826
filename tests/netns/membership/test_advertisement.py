"""A node advertises its underlay address early, so that peers can refer newcomers to it."""

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.attaching import Site

FEATURE = """
import contextlib, pathlib
from meshnet.feature import Feature, Parts

@contextlib.asynccontextmanager
async def run(node):
    hosts = " ".join(each.host for each in node.mesh.advertised)
    pathlib.Path(__file__).with_suffix(".txt").write_text(hosts)
    yield Parts()

FEATURE = Feature("probe", run)
"""


def test_address_is_advertised_before_the_features_start(tmp_path):
    (tmp_path / "probe.py").write_text(FEATURE)
    with Site(tmp_path) as site:
        site.host(1, "--feature", str(tmp_path / "probe.py"))
        assert Underlay.ipv4(1) in (tmp_path / "probe.txt").read_text().split()
