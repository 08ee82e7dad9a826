"""The netavark plugin for podman 5, built on `attach`; see docs/guides/podman.md.

- Offers: nothing to other features. The plugin calls the API routes of `attach`.
- Needs: no import. The plugin calls the node's route ``/v1/attach``.
"""

from __future__ import annotations

from meshnet.feature import Feature, Lazy, LazyList

FEATURE = Feature(
    "netavark",
    commands=LazyList("meshnet.features.netavark.commands:netavark"),
    around_reset=Lazy("meshnet.features.netavark.commands:remove_driver_if_uninstalled"),
)
