"""The live view, a browser dashboard for the whole mesh (docs/guides/live-view.md).

Each node's `recorder` keeps a 15-minute `record` of its state (`facts`), its failures, its
containers' `usage`, and the flows that `flow_meter` estimates from packet samples. While a page is
open, the serving node's `collector` streams the records of all hosts to the `server` process, which
builds the `model` for the `page`. The command in `flows` builds the same model.

- Offers: `provide_failure_log`, for this host's failed connections; and the functions that read the
  listening sockets of the host or a container.
- Needs: `attach` for the local ports and runtimes; `dns` for failed look-ups and added names;
  `endpoints` for the workloads; `flow_cache` for the traffic that bypasses the sampling; `ipam` for
  the allocation ids; `kubernetes` for pods and Services; `policy` for denials; `routes` for the
  gateways in use; `services` for rejected connections to VIPs.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, nullcontext

from meshnet.errors import ConfigError
from meshnet.feature import Feature, Lazy, LazyList, Metric, Node
from meshnet.settings.parsing import parse_listen_address
from meshnet.settings.setting import Setting, Settings
from meshnet.values import Value
from meshnet.wire.cursor import is_clean
lazy from meshnet.features.view.failure_log import FailureLog
lazy from meshnet.features.view.usage.listeners import ListenerError as ListenerError
lazy from meshnet.features.view.usage.listeners import (
    read_container_listeners as read_container_listeners,
)
lazy from meshnet.features.view.usage.listeners import read_listeners as read_listeners

MAX_LABELS = 32
MAX_LABEL_CHARACTERS = 255


class Listener(Value):
    """A listening TCP socket, or a bound and unconnected UDP socket."""

    protocol: str
    address: str
    port: int


def _parse_label(text: str) -> tuple[tuple[str, str], ...]:
    key, separator, value = (part.strip() for part in text.partition("="))
    if not (key and separator and is_clean(key + value)) or len(text) > MAX_LABEL_CHARACTERS:
        raise ValueError(
            f"expected KEY=VALUE of at most {MAX_LABEL_CHARACTERS} characters, such as site=ams"
        )
    return ((key, value),)


VIEW: Setting[tuple[str, int] | None] = Setting(
    "view",
    None,
    "serve the live view persistently; HOST defaults to the overlay address",
    parse=parse_listen_address,
    metavar="[HOST]:PORT",
    default_text="off",
    is_live=False,
)
LABEL: Setting[tuple[tuple[str, str], ...]] = Setting(
    "label",
    (),
    "label of this host in the live view, such as site=ams; repeatable",
    parse=_parse_label,
    metavar="KEY=VALUE",
)
NO_SAMPLING = Setting(
    "no-sampling", False, "do not sample traffic flows on this host", is_live=False
)


def _check_settings(settings: Settings) -> None:
    if len(settings[LABEL]) > MAX_LABELS:
        raise ConfigError(f"--label: too many labels ({len(settings[LABEL])}), limit {MAX_LABELS}")


def provide_failure_log(_node: Node) -> AbstractAsyncContextManager[FailureLog]:
    """Create the log of this host's failed connections, for `Node.shared`."""
    return nullcontext(FailureLog())


FEATURE = Feature(
    "view",
    Lazy("meshnet.features.view.lifecycle:run_feature"),
    settings=(VIEW, LABEL, NO_SAMPLING),
    metrics=[
        Metric(
            "meshnet_view_watchers",
            "gauge",
            "Live views currently subscribed to this host.",
            lambda part: part["watchers"],
        )
    ],
    check=_check_settings,
    commands=LazyList(
        "meshnet.features.view.commands:view", "meshnet.features.view.flows.command:flows"
    ),
)
