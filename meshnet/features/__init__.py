"""The built-in features, one package each, and the feature loader (docs/guides/features.md).

A package's `__init__` is its interface module: it declares the feature, and follows the rules in
docs/internals/architecture.md.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from functools import cache
from importlib import import_module, util
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

from meshnet.errors import ConfigError, reason_of

if TYPE_CHECKING:
    from meshnet.feature import Feature

BUILT_IN = (
    "workers",
    "fastpath",
    "ipam",
    "endpoints",
    "dns",
    "kubernetes",
    "policy",  # After the sources of its policies, and before anything is attached.
    "attach",
    "services",  # Before the runtimes describe containers, whose labels may declare a service.
    "routes",
    "programs",
    "docker",
    "cni",
    "netavark",
    "status",
    "metrics",
    "view",
    "diagnose",
    "members",
    "flow_cache",  # It takes long to stop, and the features before it serve in the meantime.
    "firewall",  # Last, so that it knows which features have rules from an earlier run.
)
"""The packages of the built-in features, in start order."""


def load(others: Iterable[str] = ()) -> tuple[Feature, ...]:
    """Load the built-in features, then ``others`` (module names or paths). Raises ConfigError."""
    features: dict[str, Feature] = {}
    for name in BUILT_IN:
        feature: Feature = import_module(f"meshnet.features.{name}").FEATURE
        features[feature.name] = feature
    for name in others:
        from meshnet.report import Report

        feature = load_custom(name)
        if feature.name in Report.__annotations__:
            raise ConfigError(
                f"--feature {name}: {feature.name!r} is a report key; rename the feature"
            )
        if feature.name in features:
            raise ConfigError(f"--feature {name}: a feature {feature.name!r} is already loaded")
        features[feature.name] = feature
    return tuple(features.values())


@cache  # A reload must get the same objects as those that are running.
def load_custom(name: str) -> Feature:
    """Import a custom feature from a module name or file path. Raises ConfigError."""
    from meshnet.feature import Feature

    try:
        module = _import_file(Path(name)) if name.endswith(".py") else import_module(name)
    except Exception as error:  # Importing the module runs arbitrary code.
        reason = f"import failed: {reason_of(error)}; fix the module or remove it from the settings"
        raise ConfigError(f"--feature {name}: {reason}") from error
    feature = getattr(module, "FEATURE", None)
    if not isinstance(feature, Feature):
        raise ConfigError(
            f"--feature {name}: the module must define FEATURE = meshnet.feature.Feature(...)"
        )
    return feature


def _import_file(path: Path) -> ModuleType:
    if path.exists() and not path.is_file():
        raise ConfigError("not a regular file")
    # Dataclasses and annotations look up their module in sys.modules. Key it by the full path,
    # because the file's name may collide with another module.
    name = f"feature {path.absolute()}".replace(".", "_")
    spec = util.spec_from_file_location(name, path)
    assert spec is not None, "a .py file always has a module spec"
    assert spec.loader is not None, "a .py file always has a loader"
    module = sys.modules[name] = util.module_from_spec(spec)
    try:
        spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    return module
