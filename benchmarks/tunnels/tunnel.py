"""The interface that the benchmark requires of a tunnel."""

from typing import Protocol

from tunnels.site import Condition, Site


class Tunnel(Protocol):
    """A tunnel that forwards IP packets between the ``inner`` addresses of the hosts.

    Start processes in the foreground with `Host.start`, so that they exit with the benchmark
    however it terminates. Put files in `Host.directory`, which is removed with them.
    """

    @property
    def name(self) -> str: ...

    def supports(self, condition: Condition, /) -> bool:
        """Return True if the tunnel can be set up under the condition."""
        ...

    def check(self) -> None:
        """Check the tunnel's prerequisites. Raises LabError that names what to install."""

    def start(self, site: Site) -> None:
        """Set up the tunnel, without waiting for connectivity. Raises LabError on failure."""
        ...

    def get_cipher(self, site: Site) -> str:
        """Return the name of the running tunnel's cipher, or "none" if it is unencrypted.

        Raises `InvalidMeasurementError` if the tunnel is not operating as its name claims.
        """
        ...


class InvalidMeasurementError(Exception):
    """The tunnel did not operate as its name claims, so its measurement must be discarded."""
