"""Derives the port's name and the attachment's id for an interface that a plugin creates."""

from __future__ import annotations

from hashlib import blake2b
from typing import NamedTuple

from meshnet.linux.attachments import PORT_PREFIX

# With the prefix, the hex digest fills the 15 characters allowed in an interface name.
_DIGEST_BYTES = 5
# The id must fit in the port's alias.
_MAX_PART_CHARACTERS = 24


class InterfaceKey(NamedTuple):
    """Identifies one interface of a container on one network of a ``plugin``."""

    plugin: str
    network: str
    container: str
    interface: str

    @property
    def port(self) -> str:
        return PORT_PREFIX + _digest("\0".join(self))

    @property
    def network_prefix(self) -> str:
        """The prefix shared by the ids of all container attachments on this plugin network."""
        return f"{self.plugin}/{_shorten(self.network)}/"

    @property
    def id(self) -> str:
        return f"{self.network_prefix}{_shorten(self.container)}/{self.interface}"


def _digest(text: str) -> str:
    return blake2b(text.encode(errors="replace"), digest_size=_DIGEST_BYTES).hexdigest()


def _shorten(text: str) -> str:
    return text if len(text) <= _MAX_PART_CHARACTERS else f"{text[:12]}-{_digest(text)}"
