"""The lock files satisfy pyproject.toml, pin every distribution by hash, and name no index."""

import re
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from support.tree import ROOT

DOCUMENT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
PROJECT = DOCUMENT["project"]
REQUIRED = {
    "runtime": PROJECT["dependencies"] + PROJECT["optional-dependencies"]["kubernetes"],
    "build": DOCUMENT["build-system"]["requires"],
    "tools": DOCUMENT["dependency-groups"]["dist"],
}


@pytest.mark.parametrize("name", REQUIRED)
def test_lock_file_pins_the_requirements_by_hash(name: str) -> None:
    text = (ROOT / f"deploy/locks/{name}.txt").read_text(encoding="utf-8")
    assert "://" not in text
    pins = {}
    for line in re.findall(r"^[^#\s].*", text.replace("\\\n", ""), re.M):
        pin = re.fullmatch(r"([\w.-]+)==(\S+) (?:;[^:]*)?(?: +--hash=sha256:[0-9a-f]{64})+", line)
        assert pin is not None, line
        pins[pin[1]] = pin[2]
    for each in map(Requirement, REQUIRED[name]):
        version = pins.get(canonicalize_name(each.name))
        assert version is not None, f"{each} is missing: run `make lock`"
        assert version in each.specifier, f"{each} excludes {version}: run `make lock`"
