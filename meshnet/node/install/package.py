"""The program of the Debian package, which replaces an installation in /opt/meshnet on request."""

from __future__ import annotations

import os

from meshnet.errors import ConfigError
from meshnet.node.install import bundle, paths
from meshnet.node.install.disk import read
from meshnet.node.install.file_plan import choose_unit


class Package:
    """The counterpart of `Bundle` for a meshnet that dpkg has installed, and so needs no copy."""

    @property
    def is_installed(self) -> bool:
        """True unless the host still has an installation that the package must take over."""
        return paths.BUNDLE_DIR.resolve() == paths.PROGRAM or not bundle.contains_meshnet()

    def describe_change(self) -> str:
        """Describe the takeover."""
        return f"the package has taken over from {paths.BUNDLE_DIR}"

    def build(self) -> None:
        """Do nothing, because dpkg has unpacked the program."""

    def activate(self) -> None:
        """Replace the bundle and its unit. The node must be stopped. Raises ConfigError.

        The bundle's path becomes a symlink to the package, because plugin launchers, an edited
        unit and the operator's scripts may name it.
        """
        shipped = read(paths.BUNDLE_DIR / paths.SHIPPED_UNIT.name)
        try:
            if not choose_unit(read(paths.UNIT), shipped, ""):
                # The unit would override that of the package.
                paths.ENABLED_UNIT.unlink(missing_ok=True)
                paths.UNIT.unlink(missing_ok=True)
        except OSError as error:
            raise ConfigError(f"cannot remove {error.filename}: {error.strerror}") from error
        bundle.replace_with_link(paths.PROGRAM)


def is_package_being_removed() -> bool:
    """Return True if the package's prerm script runs this command. See dpkg(1), ENVIRONMENT."""
    return paths.IS_PACKAGED and os.environ.get("DPKG_MAINTSCRIPT_NAME") == "prerm"
