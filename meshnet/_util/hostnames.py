"""Validation and normalisation of DNS names."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable

Labels = tuple[bytes, ...]
"""The labels of a DNS name, in lower case (RFC 4343)."""

MAX_NAME_CHARACTERS = 253
# An endpoint record counts its names in one byte (wire.md section 6.11).
_MAX_NAMES_PER_CONTAINER = 255
# Limits the length of a warning.
_MAX_SHOWN_NAMES = 3
_MAX_SHOWN_CHARACTERS = 80
# RFC 1035 section 2.3.4. Container runtimes also allow underscores.
_NAME = re.compile(r"\w[\w-]{0,62}(\.\w[\w-]{0,62})*", re.ASCII)


def is_valid_name(text: str) -> bool:
    return len(text) <= MAX_NAME_CHARACTERS and _NAME.fullmatch(text) is not None


def is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_loopback_name(name: str) -> bool:
    """Return True if ``name`` always denotes the client itself (RFC 6761 section 6.3)."""
    name = name.lower()
    return name.rpartition(".")[2] == "localhost" or name == "localhost.localdomain"


def check_not_loopback(name: str) -> None:
    """Raise ValueError if ``name`` is reserved for the loopback address."""
    if is_loopback_name(name):
        raise ValueError(f"{name!r} is reserved for the loopback address: choose another name")


def is_servable_name(text: str) -> bool:
    """Return True if the mesh may serve ``text`` as the name of a host or container."""
    return is_valid_name(text) and not is_loopback_name(text)


def select_names(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the distinct servable names among a container's names, up to the limit."""
    return tuple(filter(is_servable_name, dict.fromkeys(texts)))[:_MAX_NAMES_PER_CONTAINER]


def explain_unserved_names(texts: Iterable[str]) -> list[str]:
    """Return one warning for each reason for which `select_names` omits some of ``texts``."""
    distinct = dict.fromkeys(filter(None, texts))
    selected = set(select_names(distinct))
    by_reason: dict[str, list[str]] = {}
    for text in distinct:
        if text not in selected:
            by_reason.setdefault(_explain_omission(text), []).append(text)
    return [f"DNS does not serve {_format_names(names)}: {why}" for why, names in by_reason.items()]


def _explain_omission(text: str) -> str:
    if not is_valid_name(text):
        return "a name must consist of letters, digits, - and _, at most 63 per label"
    if is_loopback_name(text):
        return "that name is reserved for the loopback address; choose another"
    return f"a container may have at most {_MAX_NAMES_PER_CONTAINER} names"


def _format_names(names: list[str]) -> str:
    shown = ", ".join(repr(name[:_MAX_SHOWN_CHARACTERS]) for name in names[:_MAX_SHOWN_NAMES])
    hidden = len(names) - _MAX_SHOWN_NAMES
    noun = "names" if len(names) > 1 else "name"
    return f"the {noun} {shown}" + (f" and {hidden} more" if hidden > 0 else "")


def is_in_domain(name: str, domain: str) -> bool:
    """Return True if a lower-case name is ``domain``, or lies below it."""
    return f".{name}".endswith(f".{domain}")


def list_patterns(name: str) -> list[str]:
    """Return ``name`` and each wildcard that matches it.

    >>> list_patterns("api.example.com")
    ['api.example.com', '*.example.com', '*.com']
    """
    labels = name.split(".")
    return [name, *(".".join(("*", *labels[start:])) for start in range(1, len(labels)))]


def split_labels(name: str) -> Labels:
    return tuple(name.encode().lower().split(b"."))


def remove_domain(name: str, domain: str) -> str:
    """Return ``name`` without the lower-case ``domain``, if it ends in that."""
    return name[: -len(domain) - 1] if name.lower().endswith(f".{domain}") else name


def strip_domain(text: str, domain: str) -> str:
    """Strip the optional ``domain`` suffix from a name. Raises ValueError if it is invalid.

    >>> strip_domain("Web.Mesh.Internal.", "mesh.internal")
    'Web'
    """
    name = remove_domain(text.removesuffix("."), domain)
    if not is_valid_name(f"{name}.{domain}"):
        limits = f"63 per label and {MAX_NAME_CHARACTERS} with the domain"
        raise ValueError(f"invalid name {text[:80]!r}: use letters, digits, - and _, {limits}")
    return name
