"""Declares a setting for all sources (`Setting`), and holds the effective values (`Settings`)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

_KINDS = (bool, int, float, Path, tuple, str)


class Setting[T]:
    """A setting: ``--NAME`` on the command line, ``MESHNET_NAME`` in the environment, a TOML key.

    >>> Setting("notices-limit", 100, "maximum number of notices").variable
    'MESHNET_NOTICES_LIMIT'

    The type of ``default`` determines the type of the setting: bool (a flag), int, float, str, Path
    or tuple (repeatable strings). Pass ``kind`` if the type cannot be inferred, as with None. For a
    default that depends on the host, pass a function that returns it.

    ``parse`` converts a string to the value, or raises ValueError that states the expected format.
    For a repeatable setting it returns a tuple per string. ``choices`` restricts the allowed
    strings. ``has_commas`` marks a comma-separated value, which a file may write as a list.

    ``metavar`` is the placeholder in ``--help``, and ``default_text`` replaces the default there.
    With ``is_secret``, the value is never displayed.

    With ``is_live``, `meshnet reload` applies a new value, so code must read the setting on every
    use. Otherwise a change takes effect at the next restart.

    ``config_field`` names the field of `MeshConfig` that receives the value. A flag whose name
    starts with ``no-`` is negated.

    On Kubernetes, the manifest refuses a setting that has a ``pod_refusal``, which states the
    reason. ``pod_default`` is the default in the pod, as a variable spells it, and
    ``pod_default_text`` replaces the default in the manifest's ``--help``.
    """

    def __init__(
        self,
        name: str,
        default: T | Callable[[], T],
        help: str,  # noqa: A002  # The name that argparse and click use.
        *,
        parse: Callable[[str], T] | None = None,
        kind: type | None = None,
        choices: Sequence[str] = (),
        has_commas: bool = False,
        metavar: str = "",
        default_text: str = "",
        is_secret: bool = False,
        is_live: bool = True,
        config_field: str = "",
        pod_refusal: str = "",
        pod_default: str = "",
        pod_default_text: str = "",
    ) -> None:
        self.name = name
        self.help = help
        self.parse = parse
        found = next((each for each in _KINDS if isinstance(default, each)), str)
        # A float with a parser is written as a string, such as "2m".
        self.kind = kind or (str if found is float and parse is not None else found)
        self.choices = tuple(choices)
        self.has_commas = has_commas
        self.metavar = metavar
        self.default_text = default_text
        self.is_secret = is_secret
        self.is_live = is_live
        self.config_field = config_field
        self.pod_refusal = pod_refusal
        self.pod_default = pod_default
        self.pod_default_text = pod_default_text
        self._default = default

    @property
    def default(self) -> T:
        """The default value, which applies if no source sets the setting."""
        found = self._default
        return found() if callable(found) else found

    @property
    def shown_default(self) -> str:
        """The setting's default as ``--help`` displays it; empty if it is unset by default."""
        if self.default_text:
            return self.default_text
        return "" if self._default in (None, False, (), "") else str(self.default)

    @property
    def help_with_default(self) -> str:
        """The setting's description in ``--help``."""
        default = self.shown_default
        return f"{self.help} (default: {default})" if default else self.help

    @property
    def value_name(self) -> str:
        """The placeholder for the setting's value in ``--help``."""
        if self.choices and not self.metavar:
            return "|".join(self.choices)
        return self.metavar or self.name.replace("-", "_").upper()

    @property
    def option(self) -> str:
        """The setting's command-line option, such as ``--log-level``."""
        return "--" + self.name

    @property
    def variable(self) -> str:
        """The setting's environment variable, such as ``MESHNET_LOG_LEVEL``."""
        return "MESHNET_" + self.name.replace("-", "_").upper()


class Settings:
    """The effective values of settings, indexed by declaration: ``settings[LIMIT]``."""

    def __init__(self, given: Mapping[str, Any], table: Sequence[Setting[Any]] = ()) -> None:
        """Store the values in ``given`` by setting name; other settings have their defaults.

        ``table`` lists all declared settings, which `changed` and `reloaded` iterate over.
        """
        # Evaluate host-dependent defaults once, so that they stay constant.
        self._values = {setting.name: setting.default for setting in table} | dict(given)
        self.table = tuple(table)

    def __getitem__[T](self, setting: Setting[T]) -> T:
        if setting.name in self._values:
            return cast("T", self._values[setting.name])
        return setting.default

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Settings) and self._values == other._values

    __hash__ = None  # type: ignore[assignment]  # A feature's values may be unhashable.

    def changed(self, others: Settings) -> list[Setting[Any]]:
        """Return the settings whose values differ in ``others``."""
        return [setting for setting in self.table if self[setting] != others[setting]]

    def replaced[T](self, setting: Setting[T], value: T) -> Settings:
        """Return a copy of the settings in which ``setting`` has ``value``."""
        return Settings(self._values | {setting.name: value}, self.table)

    def reloaded(self, new: Settings) -> Settings:
        """Return a copy of the settings in which only the reloadable ones take ``new``'s values."""
        live = {setting.name: new[setting] for setting in self.table if setting.is_live}
        return Settings(self._values | live, self.table)
