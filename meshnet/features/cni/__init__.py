"""The CNI plugin (`plugin`) and its installer, built on `attach`; see docs/guides/cni.md."""

from __future__ import annotations

from contextlib import AbstractContextManager

from meshnet.feature import Feature, LazyList


def _around_reset() -> AbstractContextManager[object]:
    from meshnet.features.attach.plugin_launcher import remove_if_uninstalled
    from meshnet.features.cni.conflist import BIN_DIR, CONF_DIR, PROGRAM, find_conflists

    return remove_if_uninstalled(BIN_DIR / PROGRAM, *find_conflists(CONF_DIR))


FEATURE = Feature(
    "cni", commands=LazyList("meshnet.features.cni.commands:cni"), around_reset=_around_reset
)
