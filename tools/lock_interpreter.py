"""Print deploy/locks/interpreter.txt for conda-forge's newest build of a Python version.

`make lock` runs it: python tools/lock_interpreter.py 3.15
"""

import json
import subprocess
import sys
import tempfile

PLATFORMS = {"amd64": "linux-64", "arm64": "linux-aarch64"}
# tools/interpreter.sh deletes the modules that need the interpreter's other dependencies.
PACKAGES = ("python", "libexpat", "libffi", "libmpdec", "libzlib", "openssl", "zstd")
HEADER = """\
# `make lock` generates this file. tools/interpreter.sh unpacks these archives of conda-forge.
# ARCHITECTURE NAME VERSION PATH SHA256 LICENCE"""


def solve(version: str, platform: str) -> dict[str, dict[str, str]]:
    """Return the records of the packages that micromamba would install, by name."""
    # The build string excludes the free-threaded interpreter.
    python = f"python={version}.*=*_cp{version.replace('.', '')}"
    with tempfile.TemporaryDirectory() as root:
        command = ["micromamba", "create", "--dry-run", "--json", "--yes", "--name=lock"]
        command += ["--root-prefix", root, "--platform", platform]
        command += ["--override-channels", "--channel=conda-forge", python]
        result = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    if result.returncode != 0:
        sys.exit(f"micromamba cannot resolve {python} for {platform}: {result.stdout}")
    return {record["name"]: record for record in json.loads(result.stdout)["actions"]["LINK"]}


def main() -> None:
    lines = [HEADER]
    for architecture, platform in PLATFORMS.items():
        records = solve(sys.argv[1], platform)
        for name in PACKAGES:
            record = records[name]
            path = f"{platform}/{record['fn']}"
            fields = (record["version"], path, record["sha256"], record["license"])
            lines.append(" ".join((architecture, name, *fields)))
    sys.stdout.write("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
