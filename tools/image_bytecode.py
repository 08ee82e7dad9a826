"""Compiles the image's modules, most without docstrings: python tools/image_bytecode.py DIRECTORY

The docstrings would cost a pod 3 MiB. The option -OO omits the assertions too, which meshnet must
keep. Its modules that use click also keep their docstrings, which click prints as help.
"""

import ast
import marshal
import re
import sys
from importlib.util import MAGIC_NUMBER, cache_from_source, source_hash
from pathlib import Path

# PEP 552. The source's time cannot validate the bytecode, because podman rounds a layer's
# timestamps, whereas Python truncates them.
_CHECKED_HASH = (0b11).to_bytes(4, "little")
_DOCUMENTED = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)


def remove_docstrings(tree: ast.Module) -> None:
    """Delete the docstrings of a module, and of its classes and functions."""
    for node in ast.walk(tree):
        if isinstance(node, _DOCUMENTED) and ast.get_docstring(node) is not None:
            node.body = node.body[1:] or [ast.copy_location(ast.Pass(), node.body[0])]


def compile_module(path: Path) -> None:
    """Write the bytecode that an interpreter without the option -O loads."""
    source, target = path.read_bytes(), Path(cache_from_source(str(path)))
    if path.full_match("**/site-packages/meshnet/**"):
        tree = ast.parse(source, path)
        if not re.search(rb"\bclick\b", source):
            remove_docstrings(tree)
        code = compile(tree, path, "exec", dont_inherit=True, optimize=0)
    else:
        code = compile(source, path, "exec", dont_inherit=True, optimize=2)
    target.parent.mkdir(exist_ok=True)
    target.write_bytes(MAGIC_NUMBER + _CHECKED_HASH + source_hash(source) + marshal.dumps(code))


if __name__ == "__main__":
    for module in Path(sys.argv[1]).rglob("*.py"):
        compile_module(module)
