"""Generate the API reference with pdoc (`make docs`): build.py DIRECTORY.

tests/support/public_api.py derives the names from the pages, so tests/ must be on the PYTHONPATH.
"""

import importlib
import inspect
import itertools
import re
import sys
import warnings
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import jinja2
from pdoc import doc, doc_ast, render, render_helpers

import meshnet
from meshnet import ports
from meshnet.settings.setting import Setting
from meshnet.values import Value
from support.public_api import PublicApi, list_members, load_exports

ROOT = Path(__file__).resolve().parents[2]
# The names with which the page of the package `meshnet` starts.
FIRST_NAMES = ["join", "Overlay", "Mesh", "MeshConfig", "Map", "Channel"]
# The sections of `Mesh`: heading, introduction and members. The last takes all other members.
MESH_SECTIONS = [
    (
        "Lifecycle",
        "Prefer `async with Mesh(...)` to `start` and `stop`.",
        "__init__ start stop wait_connected wait_failed name address config reload leave",
    ),
    (
        "Replicated state",
        "Gossip replicates maps, and the other CRDTs of channels, among all peers.",
        "map channel wait_synced wait_replicated sync_timeout_s has_synced has_channel "
        "wait_for_channel",
    ),
    (
        "Messages and RPC",
        "Both are encrypted end to end.",
        "send publish read ask answer",
    ),
    (
        "Peers",
        "Peers discover each other, so each needs the address of only one other peer.",
        "set_tags peers events connect forget connected_peers find_peers nicknames steps_done",
    ),
    (
        "Membership",
        "A locked mesh admits and evicts peers individually.",
        "lock invite members evict promote is_locked wait_released",
    ),
    (
        "Diagnostics",
        "`meshnet.report` describes the results.",
        "ping report connections targets explain troubles",
    ),
    (
        "Node plumbing",
        "The node and its features use these members to integrate a peer with the host's devices, "
        "routes and processes. Applications rarely need them.",
        "",
    ),
]
# A dot in a dotted name, either plain or as Pygments highlights it.
DOT = r'(?:\.|</span><span class="o">\.</span><span class="n">)'

Location = tuple[str, str]


def load_module(path: str, names: list[str]) -> doc.Module:
    """Return pdoc's model of a public module, with exactly these names."""
    module = importlib.import_module(path)
    if module is meshnet:
        names = list(dict.fromkeys([*FIRST_NAMES, *names]))
    # pdoc reads the module's namespace, which lacks the names that are imported lazily.
    vars(module).update({name: getattr(module, name) for name in names}, __all__=names)
    return doc.Module(module)


def find_variable_docstring(module: doc.Module, name: str) -> str:
    """Return a setting's help, or else the docstring or comment at the variable's definition."""
    value = getattr(module.obj, name)
    if isinstance(value, Setting):
        return f"The setting `{value.option}`: {value.help}"
    loaded = [each for path, each in list(sys.modules.items()) if path.startswith("meshnet.")]
    for home in [module.obj, *loaded]:
        if vars(home).get(name) is value:
            pattern = rf"^((?:#.*\n)*){name}(?::.*)? = "
            if definition := re.search(pattern, inspect.getsource(home), re.M):
                comment = re.sub(r"^# ?", "", definition[1], flags=re.M)
                return doc_ast.walk_tree(home).var_docstrings.get(name, comment)
    return ""


def find_interface_docstring(cls: type, name: str) -> str:
    """Return the docstring of ``name`` in an interface of `meshnet.ports` that ``cls`` fulfils."""
    for _, interface in inspect.getmembers(ports, lambda each: getattr(each, "_is_protocol", 0)):
        methods = [key for key, _ in inspect.getmembers(interface, inspect.isfunction)]
        if name in vars(interface) and all(hasattr(cls, key) for key in methods if key[0] != "_"):
            return inspect.getdoc(getattr(interface, name)) or ""
    return ""


def has_informative_constructor(cls: doc.Class) -> bool:
    """Return False if the constructor has no parameters, or is generic, like that of a `Value`."""
    constructor = cls.members.get("__init__")
    if not isinstance(constructor, doc.Function):
        return False
    parameters = constructor.signature_without_self.parameters.values()
    return any(each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD) for each in parameters)


def list_defaults(cls: type[Value]) -> dict[str, object]:
    """Return a record's default values by field. Only its last fields can have one."""
    pairs = zip(reversed(cls.__struct_fields__), reversed(cls.__struct_defaults__), strict=False)
    # msgspec replaces an empty collection with a factory.
    return {name: each.factory() if hasattr(each, "factory") else each for name, each in pairs}


def select_members(cls: doc.Class, api: PublicApi, public: dict[Location, Location]) -> None:
    """Keep the shown members of a class. Those of a private base class appear as its own."""
    cls.docstring = inspect.cleandoc(vars(cls.obj).get("__doc__") or "")
    cls.bases = [
        (*public[base[:2]], base[2].replace(base[0], public[base[:2]][0], 1))
        if base[:2] in public
        else base
        for base in cls.bases
        if base[:2] in public or not base[0].startswith("meshnet.")
    ]
    shown = {name for name in list_members(cls.obj) if f"{cls.fullname}.{name}" in api.names}
    names = {name for name in shown if not name.startswith("_")}
    if "__init__" in shown and has_informative_constructor(cls):
        names.add("__init__")
    cls.members = {name: member for name, member in cls.members.items() if name in names}
    # pdoc misses the attributes that are assigned in a tuple, or outside the constructor.
    for name in sorted(names - cls.members.keys()):
        qualname = f"{cls.qualname}.{name}"
        location = cls.modulename, qualname
        cls.members[name] = doc.Variable(*location, taken_from=location, docstring="")
    cls.own_members, cls.inherited_members = [], {}
    defaults = list_defaults(cls.obj) if issubclass(cls.obj, Value) else {}
    for name, member in cls.members.items():
        base = member.taken_from[0], member.taken_from[1].rpartition(".")[0]
        is_inherited = base in public and public[base] != public[cls.taken_from]
        if is_inherited and name != "__init__" and ".".join([*public[base], name]) in api.names:
            member.taken_from = public[base][0], f"{public[base][1]}.{name}"
            cls.inherited_members.setdefault(public[base], []).append(member)
            continue
        cls.own_members.append(member)
        if name in defaults:
            member.default_value = defaults[name]
        if member.docstring.startswith("Alias for field number"):
            member.docstring = ""
        if name != "__init__":
            member.docstring = member.docstring or find_interface_docstring(cls.obj, name)


def divide_mesh(mesh: doc.Class) -> None:
    """Sort the members of `Mesh` into `MESH_SECTIONS`."""
    remaining = dict(mesh.members)
    mesh.own_members = []
    for heading, introduction, names in MESH_SECTIONS:
        selected = names.split() or sorted(remaining)
        members = [remaining.pop(name) for name in selected if name in remaining]
        members[0].introduction = introduction
        for member in members:
            member.heading = heading
        mesh.own_members += members


def group_by_heading(members: Iterable[doc.Doc]) -> Iterator[tuple[str, Iterator[doc.Doc]]]:
    return itertools.groupby(members, lambda member: getattr(member, "heading", ""))


def load_modules() -> tuple[dict[str, doc.Module], dict[Location, Location]]:
    """Return the public modules, and each public class's import path by where it is defined."""
    api = PublicApi(ROOT, includes_types=True)
    modules = {}
    for path in sorted(api.modules):
        candidates = load_exports(path) | vars(sys.modules[path])
        if names := [name for name in candidates if f"{path}.{name}" in api.names]:
            modules[path] = load_module(path, names)
    public: dict[Location, Location] = {}
    for path in sorted(modules, key=len):
        for cls in modules[path].classes:
            public.setdefault(cls.taken_from, (path, cls.qualname))
    for module in modules.values():
        for cls in module.classes:
            select_members(cls, api, public)
        for each in module.variables:
            each.docstring = each.docstring or find_variable_docstring(module, each.name)
    divide_mesh(modules["meshnet"].members["Mesh"])
    return modules, public


def configure_renderer(public: dict[Location, Location]) -> None:
    """Make pdoc use our template, and name each type by its public import path."""
    paths = {".".join(defined): ".".join(exported) for defined, exported in public.items()}

    @jinja2.pass_context
    def linkify(context: jinja2.runtime.Context, text: str, **options: Any) -> str:
        def replace(match: re.Match[str]) -> str:
            return paths.get(re.sub(DOT, ".", match[0]), match[0])

        text = re.sub(rf"\bmeshnet(?:{DOT}\w+)+", replace, text)
        return render_helpers.linkify(context, text, **options)

    render.configure(
        docformat="markdown",
        footer_text=f"meshnet {meshnet.__version__}",
        show_source=False,
        template_directory=Path(__file__).parent,
    )
    render.env.filters["linkify"] = linkify
    render.env.globals["group_by_heading"] = group_by_heading


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    # pdoc also evaluates the annotations of private names, which the reference omits.
    warnings.filterwarnings("ignore", r"Error parsing type annotation .* for meshnet\S*\._")
    modules, public = load_modules()
    configure_renderer(public)
    files = {"index.html": render.html_index(modules), "search.js": render.search_index(modules)}
    for path, module in modules.items():
        files[f"{path.replace('.', '/')}.html"] = render.html_module(module, modules)
    for name, text in files.items():
        target = Path(sys.argv[1], name)
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
