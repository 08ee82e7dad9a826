"""Add the interpreter's archives to a CycloneDX file: python tools/extend_sbom.py SBOM LOCK"""

import json
import sys
from pathlib import Path
from typing import Any


def describe_archive(line: str) -> dict[str, Any]:
    """Return the component for a line of deploy/locks/interpreter.txt."""
    _, name, version, path, sha256, licence = line.split(maxsplit=5)
    subdir = path.partition("/")[0]
    build = path.removesuffix(".conda").rpartition("-")[2]
    qualifiers = f"build={build}&channel=conda-forge&subdir={subdir}&type=conda"
    purl = f"pkg:conda/{name}@{version}?{qualifiers}"
    return {
        "bom-ref": purl,
        "type": "application" if name == "python" else "library",
        "name": name,
        "version": version,
        "purl": purl,
        "licenses": [{"expression": licence}],
        # The hash is that of the archive, whose files the build trims and strips.
        "hashes": [{"alg": "SHA-256", "content": sha256}],
    }


def main() -> None:
    sbom, lock = map(Path, sys.argv[1:])
    document = json.loads(sbom.read_text())
    lines = [line for line in lock.read_text().splitlines() if not line.startswith("#")]
    document["components"] += map(describe_archive, lines)
    sbom.write_text(json.dumps(document, indent=2, sort_keys=True) + "\n")


if __name__ == "__main__":
    main()
