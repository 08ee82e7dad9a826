"""The errors of a request to the Kubernetes API server."""

from __future__ import annotations

from meshnet.errors import MeshError


class KubernetesError(MeshError):
    """A request to the Kubernetes API server failed."""


class ApiUnreachableError(KubernetesError):
    """No valid response arrived. The API server may nevertheless have executed the request."""


class ApiStatusError(KubernetesError):
    """The API server responded with the HTTP error ``status``.

    ``retry_after_s`` is the delay that the server requested, or 0.
    """

    def __init__(self, status: int, text: str, retry_after_s: float = 0.0) -> None:
        super().__init__(text)
        self.status = status
        self.retry_after_s = retry_after_s
