"""Source modules stay small enough to read."""

from support.tree import relative, sources

MAX_LINES = 800
# `Mesh` is one facade, which consists mostly of the documentation of its public methods.
OWN_LIMITS = {"meshnet/aio/mesh.py": 1200}


def test_no_module_exceeds_the_line_limit():
    lengths = {
        relative(path): len(path.read_text(encoding="utf-8").splitlines())
        for path in sources("meshnet")
    }
    assert lengths
    assert {
        name: lines for name, lines in lengths.items() if lines > OWN_LIMITS.get(name, MAX_LINES)
    } == {}
