"""The launcher's queries to the node behind the host's API socket, which all pods share."""

from __future__ import annotations

import contextlib
from pathlib import Path

from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.features.ipam.reserved_ids import HOST

_TIMEOUT_S = 2.0


class NodeProbe:
    """A client for the running node's health. No method raises ApiError."""

    def __init__(self, api: Path) -> None:
        self._client = Client(api)

    def has_host_address(self) -> bool:
        """Return True if the node has joined the mesh's IPAM, so that pods can get addresses."""
        with contextlib.suppress(ApiError):
            return bool(self._look_up_host_addresses())
        return False

    def is_responsive(self, *, is_starting: bool) -> bool:
        """Return True if the node responds, or if it ``is_starting`` and does not listen yet."""
        try:
            self._look_up_host_addresses()
        except ApiError as error:
            if error.code == "no_node":
                return is_starting  # On an overloaded host, the imports alone take long.
            return error.code != "no_answer"
        return True

    def list_reachable_peers(self) -> set[str]:
        """Return the names of the peers to which the node can send frames over UDP.

        The TCP fallback does not count, so that an update which breaks UDP stalls.
        """
        with contextlib.suppress(ApiError):
            return {route["peer"] for route in self._client.report()["routes"] if route["udp"]}
        return set()

    def _look_up_host_addresses(self) -> object:
        path = "/v1/ipam/lookup"
        return self._client.call("GET", path, {"id": HOST}, timeout_s=_TIMEOUT_S)["addresses"]
