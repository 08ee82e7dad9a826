"""Parses the labels by which a container declares a service. Sans-IO."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from meshnet.containers.labels import (
    DECLARATION_PREFIX,
    UNPUBLISHABLE,
    Labels,
    find_project,
    is_one_off,
)
from meshnet.features.endpoints import Entry, find_declared_name
from meshnet.features.ipam import DOCKER_PREFIX, PLUGIN_PREFIXES
from meshnet.features.services import syntax
from meshnet.features.services.model import Definition, ServiceId

_NAME_LABEL = f"{DECLARATION_PREFIX}name"
_OPTIONS = ("ports", "name", "check", "check-timeout", "affinity", "prefer-local")
# YAML 1.1 turns an unquoted `yes` or `on` into a boolean, so users expect these to work in quotes.
_BOOLEANS = dict.fromkeys(("true", "yes", "on", "1"), True)
_BOOLEANS |= dict.fromkeys(("false", "no", "off", "0", ""), False)
# The replicas of a service have equal labels.
_MAX_CACHED = 1024


class Declaration(NamedTuple):
    """The service that a container's labels declare."""

    id: ServiceId
    definition: Definition


def parse_declaration(entry: Entry) -> Declaration | None:
    """Return the service that a record declares, or None. Raises ValueError for invalid labels."""
    own = _select_declaring_labels(entry)
    if not own or (definition := _parse_definition(own)) is None:
        return None
    # A plugin's record from release 0.1 lacks its scope until the node has restored it.
    is_plugin = entry.id.startswith((DOCKER_PREFIX, *PLUGIN_PREFIXES))
    if is_plugin and not (entry.project or entry.network) and find_project(dict(entry.labels)):
        return None
    try:
        name = syntax.parse_name(find_declared_name(entry))
    except ValueError as error:
        raise ValueError(f"{error} (label {_NAME_LABEL})") from None
    return Declaration(syntax.parse_id(name, entry.project, entry.network), definition)


def find_intended_id(entry: Entry) -> ServiceId | None:
    """Return the service that a record's labels refer to, even if they are invalid, or None."""
    if not _select_declaring_labels(entry):
        return None
    return ServiceId(
        find_declared_name(entry).lower(), entry.project.lower(), entry.network.lower()
    )


def agrees_with(declaration: Declaration, definition: Definition) -> bool:
    """Return True if a command's definition has exactly the options that labels declare."""
    comparable = definition._replace(selector=(), published=(), is_declared=True)
    return comparable == declaration.definition


def _select_declaring_labels(entry: Entry) -> Labels:
    own = tuple(each for each in entry.labels if each[0].startswith(DECLARATION_PREFIX))
    return () if is_one_off(dict(entry.labels), entry.names) else own


@lru_cache(maxsize=_MAX_CACHED)
def _parse_definition(labels: Labels) -> Definition | None:
    options = {key.removeprefix(DECLARATION_PREFIX): value for key, value in labels}
    for option, value in options.items():
        if option in ("publish", "address"):
            raise ValueError(
                f"unsupported label {DECLARATION_PREFIX}{option}: only `meshnet service create` "
                "can publish a port or choose an address"
            )
        if option not in _OPTIONS:
            raise ValueError(
                f"unknown label {DECLARATION_PREFIX}{option}: use one of {', '.join(_OPTIONS)}"
            )
        if value == UNPUBLISHABLE:
            raise ValueError(
                f"the label {DECLARATION_PREFIX}{option} is too long, or has control characters: "
                "use at most 250 bytes with its key"
            )
    if "ports" not in options:
        raise ValueError(f"the label {DECLARATION_PREFIX}ports is missing: add it, such as 80:8080")
    # A container cannot remove a label that it inherits from its image, but it can empty it.
    if not options["ports"]:
        return None
    return syntax.build_definition(
        options["ports"],
        check=options.get("check", ""),
        check_timeout=options.get("check-timeout", ""),
        affinity=_parse_boolean("affinity", options),
        prefer_local=_parse_boolean("prefer-local", options),
        is_declared=True,
    )


def _parse_boolean(option: str, options: dict[str, str]) -> bool:
    if (value := _BOOLEANS.get(options.get(option, "").lower())) is None:
        raise ValueError(
            f"invalid label {DECLARATION_PREFIX}{option}={options[option]}: expected true or false"
        )
    return value
