"""Derive the public API from what a release's README, guides, references and examples show.

As a script, `public_api.py DIRECTORY` prints the API as JSON, for the pages in that directory and
the release that the interpreter imports. It therefore imports nothing else from the tests.

The code on a page has no types, so identifiers are matched by name, which errs towards showing:

- A page shows a name if it mentions both the name and a module that exports it.
- A page shows a member that it mentions, if it also shows the class, a variable that is named
  after a class of the package `meshnet`, or a signature that leads to the class.
- A page shows an optional parameter that it mentions, or that it passes by position.
"""

import ast
import enum
import importlib
import inspect
import json
import re
import sys
import textwrap
import typing
from collections import defaultdict
from contextlib import suppress
from functools import cache
from pathlib import Path

import meshnet

PAGES = [
    "README.md",
    "docs/guides/*.md",
    "docs/reference/*.md",
    "docs/security.md",
    "examples/**/*.md",
    "examples/**/*.py",
]
# The pages use the names of these modules without an import statement.
IMPLIED_MODULES = {"meshnet", "meshnet.errors", "meshnet.troubles"}
# The pages refer to these as a group, such as "the exceptions" or "the fields of `Conditions`".
IMPLIED_NAMES = re.compile(
    r"meshnet\.(errors\.\w+Error|report\.[A-Z][\w.]+|cli\.options\.\w+_options?"
    r"|testing\.(Conditions|BurstLoss)\.\w+|testing\.crdt_strategies\.[a-z]\w+)"
)
# The pages use these identifiers only for something else, such as a member of `Mesh`.
COINCIDENCES = re.compile(
    r"meshnet\.(types\.(Engine|Answer)\.\w+|testing\.(Host\.events|Cluster\.watch)"
    r"|Channel\.receive|Services\.backends|features\.BUILT_IN|[\w.]+\.FEATURE)"
)
# Programs receive the instances of these classes, and never call the constructor.
RECEIVED_CLASSES = re.compile(
    r"meshnet\.(types\.\w+|(sync\.)?(Channel|ExpiringMap|Map|Overlay)|http\.messages\.Request"
    r"|wire\.(HandshakeState|Identity)|testing\.(Host|Outcome|Packet|Timer|Trace))"
)
# Python's syntax calls these methods, so a page uses them without naming them.
SPECIAL_METHOD = re.compile(
    r"__(a?(enter|exit|iter|next)|await|call|contains|len|(get|set|del)item)__"
)


def parse_code(path):
    """Yield the syntax tree of an example, and of each Python block and code span."""
    text = path.read_text(encoding="utf-8")
    if path.suffix == ".py":
        yield ast.parse(text)
    for block in re.findall(r"```python.*?\n(.*?)```", text, re.S):
        yield ast.parse(textwrap.dedent(block))
    for span in set(re.findall(r"`([^`]+)`", re.sub(r"```.*?```", "", text, flags=re.S))):
        if re.match(r"[\w.]*[-/]", span):
            continue  # An option, a trouble's id or a path would parse as arithmetic.
        code = " ".join(span.split()).strip(".:")
        for completion in (code, f"{code}: ...", f"f({code})", f"{code}..."):
            with suppress(SyntaxError):
                yield ast.parse(completion)
                break


class Page:
    """The identifiers, modules and calls in the code of one page or example."""

    def __init__(self, path):
        self.words = set()
        self._dotted_names = set(IMPLIED_MODULES)
        # The highest number of positional arguments with which the page calls each name.
        self.arguments = defaultdict(int)
        for tree in parse_code(path):
            for node in ast.walk(tree):
                self._add_node(node)
        self.modules = set(filter(is_module, self._dotted_names))

    def mentions(self, path):
        """Return True if the page has the last part of a dotted name, or implies that name."""
        is_mentioned = path.rpartition(".")[2] in self.words or IMPLIED_NAMES.fullmatch(path)
        return is_mentioned and not COINCIDENCES.fullmatch(path)

    def load_names(self, path):
        """Return a module's exports, and any further name that this page imports from it."""
        namespace = vars(importlib.import_module(path))
        imported = {
            name: value
            for name, value in namespace.items()
            if f"{path}.{name}" in self._dotted_names and not inspect.ismodule(value)
        }
        return load_exports(path) | imported

    def _add_node(self, node):
        match node:
            case ast.Attribute(attr=word):
                self.words.add(word)
                self._dotted_names.add(ast.unparse(node))
            case ast.ImportFrom(module=module, names=aliases):
                self._dotted_names |= {module, *(f"{module}.{each.name}" for each in aliases)}
            case ast.Call(func=callee, args=given) | ast.MatchClass(cls=callee, patterns=given):
                name = ast.unparse(callee).rpartition(".")[2]
                self.arguments[name] = max(self.arguments[name], len(given))
                self.words.update(getattr(node, "kwd_attrs", ()))
            case (
                ast.Name(id=word)
                | ast.alias(name=word)
                | ast.keyword(arg=word)
                | ast.FunctionDef(name=word)
                | ast.AsyncFunctionDef(name=word)
                | ast.Subscript(slice=ast.Constant(value=word))
            ):
                self.words.add(word)


@cache
def is_module(path):
    """Return True if the release has this module. `find_spec` also sees an editable install."""
    if path.partition(".")[0] != "meshnet":
        return False
    location = Path(meshnet.__file__).parents[1] / path.replace(".", "/")
    return (location / "__init__.py").is_file() or location.with_suffix(".py").is_file()


def is_ours(value):
    is_definition = inspect.isclass(value) or inspect.isfunction(value)
    return is_definition and value.__module__.startswith("meshnet.")


def is_public(member):
    return member[0] != "_" or member == "__init__" or SPECIAL_METHOD.fullmatch(member)


@cache
def parse_module(path):
    return ast.parse(inspect.getsource(sys.modules[path]))


@cache
def load_exports(path):
    """Return the values of ``__all__``, or else of what the module defines or re-exports."""
    module = importlib.import_module(path)
    if hasattr(module, "__all__"):
        return {name: getattr(module, name) for name in module.__all__}
    names = []
    for node in parse_module(path).body:
        match node:
            case ast.Assign(targets=targets):
                names += [n.id for each in targets for n in ast.walk(each) if hasattr(n, "id")]
            case ast.AnnAssign(target=ast.Name(name)) | ast.TypeAlias(name=ast.Name(name)):
                names.append(name)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                names.append(node.name)
            case ast.ImportFrom():
                names += [alias.name for alias in node.names if alias.asname == alias.name]
    return {name: getattr(module, name) for name in names if name[0] != "_"}


@cache
def load_namespace(path):
    """Return a module's namespace as a type checker sees it."""
    namespace = dict(vars(sys.modules[path]))
    for node in parse_module(path).body:
        if isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING"):
            exec(compile(ast.Module(node.body, []), path, "exec"), namespace)
    return namespace


def iter_classes(hint, path):
    """Yield meshnet's classes in a type hint of the module ``path``, also behind aliases."""
    if isinstance(hint, ast.Name | ast.Attribute):
        with suppress(NameError):  # A type parameter is not in the module's namespace.
            yield from iter_classes(eval(ast.unparse(hint), load_namespace(path)), path)
    elif isinstance(hint, ast.AST):
        yield from iter_classes(list(ast.iter_child_nodes(hint)), path)
    elif isinstance(hint, typing.TypeAliasType):
        yield from iter_classes(hint.__value__, path)
    else:
        origin = typing.get_origin(hint) or hint
        if inspect.isclass(origin) and is_ours(origin):
            yield origin
        for argument in hint if isinstance(hint, list) else typing.get_args(hint):
            yield from iter_classes(argument, path)


def iter_hints(node):
    """Yield the name and each type hint of a function, or of the members of a class."""
    match node:
        case ast.ClassDef():
            for statement in node.body:
                yield from iter_hints(statement)
        case ast.AnnAssign(target=ast.Name(name)):
            yield name, node.annotation
        case ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
            yield name, node.returns
            for each in ast.walk(node.args):
                if isinstance(each, ast.arg) and each.arg != "self":
                    yield name, each.annotation
            for inner in ast.walk(node):
                match inner:
                    case ast.AnnAssign(ast.Attribute(ast.Name("self"), attribute), hint):
                        yield attribute, hint
                    case ast.Assign(
                        [ast.Attribute(ast.Name("self"), attribute)], ast.Call(ast.Name() as cls)
                    ):
                        yield attribute, cls
                    case ast.Attribute(ast.Name("self"), attribute, ast.Store()):
                        yield attribute, None


@cache
def list_members(value):
    """Map a function's name, or each member of a class, to the classes in its signature."""
    members = defaultdict(list)
    for owner in filter(is_ours, getattr(value, "__mro__", [value])):
        for name in filter(is_public, [*vars(owner), *list_fields(owner), "__init__"]):
            members.setdefault(name, [])
        for node in parse_module(owner.__module__).body:
            if getattr(node, "name", None) == owner.__name__:
                for name, hint in iter_hints(node):
                    if is_public(name):
                        members[name] += iter_classes(hint, owner.__module__)
    return dict(members)


@cache
def list_fields(cls):
    """Return the members that define a record, an enumeration or an interface."""
    if isinstance(cls, enum.EnumType):
        return set(cls.__members__)
    if typing.is_protocol(cls):
        return typing.get_protocol_members(cls)
    if typing.is_typeddict(cls):
        return cls.__required_keys__ | cls.__optional_keys__
    # The fields of an attrs class are mostly internal state.
    return set() if hasattr(cls, "__attrs_attrs__") else set(getattr(cls, "__match_args__", ()))


class PublicApi:
    """The names and members that the pages below ``root`` show.

    With ``includes_types``, it also has the classes in their signatures, and each class's fields.
    """

    def __init__(self, root, *, includes_types=False):
        self._includes_types = includes_types
        paths = [path for pattern in PAGES for path in root.glob(pattern) if path.name != "api.md"]
        pages = [Page(path) for path in paths]
        modules = set().union(*(page.modules for page in pages))
        self.modules = sorted(modules, key=lambda module: (len(module), module))
        self._class_paths = {
            value: f"{module}.{name}"
            for module in reversed(self.modules)  # The shortest import path wins.
            for name, value in load_exports(module).items()
            if inspect.isclass(value)
        }
        # The pages that show each dotted name. A class without an import path has the name of
        # the member that leads to it, as in `meshnet.Mesh.troubles.tell`.
        self.names = defaultdict(set)
        # The members whose signature has a class without an import path.
        self.handles = set()
        for page in pages:
            self._add_page(page)

    def _add_page(self, page):
        visited = set()
        for module in page.modules:
            for name, value in page.load_names(module).items():
                path = f"{module}.{name}"
                if page.mentions(path):
                    self.names[path].add(page)
                    self._add_signature(path, value, page, visited)
                elif inspect.isclass(value) and module == "meshnet" and name.lower() in page.words:
                    self._add_signature(path, value, page, visited)

    def _add_signature(self, path, value, page, visited):
        """Add what ``page`` shows of a class's members, and of the classes in each signature."""
        if not is_ours(value) or path in visited:
            return
        visited.add(path)
        for name, classes in list_members(value).items():
            member = f"{path}.{name}" if inspect.isclass(value) else path
            if inspect.isclass(value) and not self._is_member_shown(member, value, page):
                continue
            self.names[member].add(page)
            for cls in classes:
                if cls in self._class_paths:
                    if self._includes_types:
                        self.names[self._class_paths[cls]].add(page)
                    self._add_signature(self._class_paths[cls], cls, page, visited)
                elif value in self._class_paths or inspect.isfunction(value):
                    self.handles.add(member)
                    self._add_signature(member, cls, page, visited)

    def _is_member_shown(self, member, cls, page):
        owner, _, name = member.rpartition(".")
        if name == "__init__":
            return cls.__name__ in page.words and not RECEIVED_CLASSES.fullmatch(owner)
        if name in list_fields(cls) and (self._includes_types or issubclass(cls, enum.Enum)):
            return True
        return page.mentions(member) or SPECIAL_METHOD.match(name)

    def describe_shown(self, path):
        """Describe a name with only its required parameters, and those that the pages show."""
        kind, parameters = describe(path)
        pages, callee = self.names[path], path.removesuffix(".__init__")
        positional_count = max(page.arguments[callee.rpartition(".")[2]] for page in pages)
        shown = []
        for index, (name, passing, has_default) in enumerate(parameters):
            is_field = f"{callee}.{name}" in self.names
            if not has_default or (index < positional_count and passing != "KEYWORD_ONLY"):
                shown.append([name, passing, has_default])
            elif is_field or any(name in page.words for page in pages):
                shown.append([name, "KEYWORD_ONLY", has_default])
        return kind, shown


def find_owner(path):
    """Return the module or class that has the last part of a dotted name, or else None."""
    parent, _, name = path.rpartition(".")
    if is_module(parent):
        module = importlib.import_module(parent)
        return module if hasattr(module, name) else None
    owner = find_owner(parent)
    if owner is None:
        return None
    member = parent.rpartition(".")[2]
    if inspect.isclass(owner):
        classes = list_members(owner).get(member, ())
    elif inspect.isclass(value := getattr(owner, member)):
        classes = [value]
    else:
        classes = list_members(value).get(member, ()) if is_ours(value) else ()
    return next((cls for cls in classes if name in list_members(cls) or hasattr(cls, name)), None)


def describe(path):
    """Return the kind and the parameters of a dotted name, or None if it does not exist.

    Each parameter is ``[name, kind, has_default]``.
    """
    owner, name = find_owner(path), path.rpartition(".")[2]
    if owner is None:
        return None
    # A `Value` has no usable signature: msgspec would evaluate names that only type checkers see.
    defaults = getattr(owner, "__struct_defaults__", getattr(owner, "_defaults", None))  # Or 0.5's.
    if name == "__init__" and defaults is not None:
        kind, fields = inspect.Parameter.POSITIONAL_OR_KEYWORD.name, owner.__match_args__
        required = fields[: len(fields) - len(defaults)]
        return "function", [[each, kind, each not in required] for each in fields]
    value = owner if name == "__init__" else getattr(owner, name, None)
    if name != "__init__" and not (inspect.isfunction(value) or inspect.ismethod(value)):
        return "attribute", []
    try:
        parameters = inspect.signature(value).parameters.values()
    except ValueError:  # A subclass of a built-in type has no signature.
        parameters = []
    kind = "coroutine" if inspect.iscoroutinefunction(value) else "function"
    return kind, [
        [each.name, each.kind.name, each.default is not each.empty]
        for each in parameters
        if each.name != "self"
    ]


if __name__ == "__main__":
    api = PublicApi(Path(sys.argv[1]))
    print(json.dumps({path: api.describe_shown(path) for path in api.names}))
