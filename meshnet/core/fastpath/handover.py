"""The state of the fast path that a node passes to its successor in a takeover."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from meshnet.ids import Endpoint, PeerName
from meshnet.ports import EspKey, Seal


class HeldTunnel(NamedTuple):
    """A tunnel that the kernel keeps using for ``macs`` while no node negotiates it."""

    peer: PeerName
    at: Endpoint
    macs: tuple[bytes, ...]
    seal: Seal | None
    source: str = ""


class FastPathHandover(NamedTuple):
    """Describes all the state that a stopped node's fast path ``driver`` has left in the kernel."""

    driver: str
    tunnels: tuple[HeldTunnel, ...]

    def to_json(self) -> dict[str, Any]:
        """Encode the handover without the ESP secrets.

        The successor thus cannot install a key again, which would reuse its sequence numbers.
        """
        return {"driver": self.driver, "tunnels": [_encode_tunnel(each) for each in self.tunnels]}

    @staticmethod
    def from_json(encoded: Mapping[str, Any]) -> FastPathHandover:
        """Decode the JSON form that a predecessor has sent."""
        return FastPathHandover(encoded["driver"], tuple(map(_decode_tunnel, encoded["tunnels"])))


def _encode_tunnel(tunnel: HeldTunnel) -> dict[str, Any]:
    seal = tunnel.seal
    return {
        "peer": str(tunnel.peer),
        "at": list(tunnel.at),
        "macs": [mac.hex() for mac in tunnel.macs],
        "spis": [key.spi for key in (seal.inbound, seal.outbound) if key] if seal else [],
        "source": tunnel.source,
    }


def _decode_tunnel(encoded: Mapping[str, Any]) -> HeldTunnel:
    at, seal = Endpoint(*encoded["at"]), None
    if encoded["spis"]:
        inbound, outbound = (EspKey(spi, b"") for spi in encoded["spis"])
        seal = Seal(inbound, outbound, at.port)
    macs = tuple(map(bytes.fromhex, encoded["macs"]))
    return HeldTunnel(PeerName.parse(encoded["peer"]), at, macs, seal, encoded["source"])
