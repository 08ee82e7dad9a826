"""The CNI plugin (`plugin`) and its installer, built on `attach`; see docs/guides/cni.md."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from meshnet.feature import Feature

if TYPE_CHECKING:
    import click


def _commands() -> Sequence[click.Command]:
    from meshnet.features.cni.commands import cni

    return [cni]


def _around_reset() -> AbstractContextManager[object]:
    from meshnet.features.attach.plugin_launcher import remove_if_uninstalled
    from meshnet.features.cni.conflist import BIN_DIR, CONF_DIR, PROGRAM, find_conflists

    return remove_if_uninstalled(BIN_DIR / PROGRAM, *find_conflists(CONF_DIR))


FEATURE = Feature("cni", commands=_commands, around_reset=_around_reset)
