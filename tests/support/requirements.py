"""The dependencies that pip would install for this project on another machine."""

import tomllib

from packaging.requirements import Requirement

from support.tree import ROOT


def list_requirements(machine: str, python_version: str) -> list[str]:
    """Return what the build, the node and the Kubernetes add-on require there, without markers."""
    document = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    project = document["project"]
    lines = document["build-system"]["requires"] + project["dependencies"]
    lines += project["optional-dependencies"]["kubernetes"]
    environment = {"platform_machine": machine, "python_version": python_version}
    return [
        f"{each.name}{each.specifier}"
        for each in map(Requirement, lines)
        if each.marker is None or each.marker.evaluate(environment)
    ]
