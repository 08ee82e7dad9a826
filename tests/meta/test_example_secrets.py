"""Every example starts its peers with a secret that is not in its text, or on loopback."""

import ast
import re
import textwrap

import pytest

from support.pages import python_blocks
from support.tree import ROOT

PATTERNS = "README.md", "deploy/README.md", "docs/guides/*.md", "examples/**/*.*"
SECRETS = "password", "psk", "token"
NODE_COMMAND = re.compile(r"^(?:\$ |sudo )*(?:meshnet node|python3? -m meshnet\.node)\b.*", re.M)
SAFE_OPTION = re.compile(r"--(password-file|key-file|token-file|listen[ =]127\.0\.0\.1)\b")
# A value is literal unless it is a shell expansion, or a placeholder such as TOKEN or ….
LITERAL_SECRET = re.compile(
    r"""(?:--password[ =]|(?:MESHNET|WEAVE)_PASSWORD(?:=|: )|literal[ =]"?password=|^password = )"""
    r"""["']?(?![A-Z]+\b)\w.*""",
    re.M,
)


def find_unsafe_calls(source):
    """Yield the calls in a Python program that configure a peer unsafely."""
    nodes = list(ast.walk(ast.parse(textwrap.dedent(source))))
    assignments = (node for node in nodes if isinstance(node, ast.Assign))
    values = {ast.unparse(node.targets[0]): node.value for node in assignments}
    for call in (node for node in nodes if isinstance(node, ast.Call)):
        name = ast.unparse(call.func).rpartition(".")[2]
        if name == "MeshConfig" or (name == "Mesh" and not call.args):
            given = {
                each.arg: values.get(ast.unparse(each.value), each.value) for each in call.keywords
            }
            secrets = [given[key] for key in SECRETS if key in given]
            is_local = "listen" in given and "127.0.0.1:" in ast.unparse(given["listen"])
            is_literal = any(isinstance(secret, ast.Constant) for secret in secrets)
            if "open" in given or is_literal or not (secrets or is_local):
                yield ast.unparse(call)


def find_unsafe_examples(text, suffix):
    programs = [text] if suffix == ".py" else python_blocks(text)
    commands = NODE_COMMAND.findall(text.replace("\\\n", " "))
    return [
        *(call for program in programs for call in find_unsafe_calls(program)),
        *(command for command in commands if not SAFE_OPTION.search(command)),
        *LITERAL_SECRET.findall(text),
    ]


def test_examples_have_a_secret_or_listen_on_loopback():
    files = [file for each in PATTERNS for file in ROOT.glob(each) if file.is_file()]
    files = [file for file in files if file.suffix != ".pyc"]
    found = {file: find_unsafe_examples(file.read_text("utf-8"), file.suffix) for file in files}
    assert {file.name: unsafe for file, unsafe in found.items() if unsafe} == {}


@pytest.mark.parametrize(
    "text",
    [
        "```python\nasync with Mesh() as mesh: ...\n```",
        "```python\nmeshnet.MeshConfig(listen=':0', peers=peers)\n```",
        "```python\nMeshConfig(listen='127.0.0.1:0', open=True)\n```",
        "```python\nSECRET = 'change this'\nMeshConfig(password=SECRET)\n```",
        "meshnet node --address auto",
        "export MESHNET_PASSWORD=hunter2",
        "kubectl create secret generic meshnet --from-literal password=hunter2",
    ],
)
def test_unsafe_example_is_found(text):
    assert find_unsafe_examples(text, ".md")
