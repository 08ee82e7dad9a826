"""The level, merge scope, cause and remedy of every trouble id, from trouble_kinds.toml."""

from __future__ import annotations

import enum
import re
from functools import cache
from pathlib import Path
from typing import Literal, NamedTuple
lazy import tomllib


class Scope(enum.Enum):
    """The hosts whose reports with one id and one subject describe the same trouble."""

    HOST = "host"
    PAIR = "pair"
    """Both ends of a link report the trouble about each other."""
    MESH = "mesh"


class TroubleKind(NamedTuple):
    """The properties that all troubles with one id share. Its texts are Markdown."""

    level: Literal["bad", "warn", "note"]
    scope: Scope = Scope.HOST
    cause: str = ""
    remedy: str = ""

    @property
    def advice(self) -> str:
        """The remedy as plain text, in which each link's target follows its text."""
        return re.sub(r"\[([^]]+)\]\(([^)]+)\)", r"\1 (\2)", self.remedy)


@cache
def load_catalogue() -> dict[str, TroubleKind]:
    """Return the kind of every built-in trouble by its id."""
    source = Path(__file__).with_suffix(".toml").read_text(encoding="utf-8")
    catalogue = {}
    for id_, row in tomllib.loads(source).items():
        cause, remedy = (" ".join(row[key].split()) for key in ("cause", "remedy"))
        catalogue[id_] = TroubleKind(row["level"], Scope(row.get("scope", "host")), cause, remedy)
    return catalogue


def get_kind(id_: str) -> TroubleKind:
    """Return a trouble's kind. Assume the worst for the id of a custom feature or newer release."""
    return load_catalogue().get(id_, TroubleKind("bad"))
