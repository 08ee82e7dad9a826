"""Compiles the image's modules, most without docstrings: python tools/image_bytecode.py DIRECTORY

The docstrings would cost a pod 3 MiB. Python omits them only together with the assertions, so a
module of meshnet that has an assertion keeps both. So does one that uses click, which prints
docstrings as help.
"""

import py_compile
import re
import sys
from importlib.util import cache_from_source
from pathlib import Path

_KEEPS_DOCSTRINGS = re.compile(rb"\b(assert|click)\b")


def compile_module(path: Path) -> None:
    """Write the bytecode that an interpreter without the option -O loads."""
    is_ours = path.full_match("**/site-packages/meshnet/**")
    level = 0 if is_ours and _KEEPS_DOCSTRINGS.search(path.read_bytes()) else 2
    py_compile.compile(
        str(path),
        cache_from_source(str(path)),
        doraise=True,
        optimize=level,
        # podman rounds a layer's timestamps, whereas Python truncates them.
        invalidation_mode=py_compile.PycInvalidationMode.CHECKED_HASH,
    )


if __name__ == "__main__":
    for module in Path(sys.argv[1]).rglob("*.py"):
        compile_module(module)
