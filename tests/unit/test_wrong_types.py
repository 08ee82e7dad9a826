"""An argument of the wrong type raises a one-line error that names the expected type."""

from collections.abc import Callable
from typing import Any

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.aio.config import parse_peer
from meshnet.crdt import Counter, LwwMap, LwwRegister, OrMap, OrSet
from meshnet.crdt.dots import Origin
from meshnet.errors import ConfigError
from meshnet.wire.ciphers import CipherId
from support.samples import ALICE

A = Origin(ALICE.name, 1)


@pytest.mark.parametrize(
    ("setting", "value", "expected"),
    [
        *(("nickname", value, "string") for value in (5, None, b"a")),
        *(("network", value, "string") for value in (5, None)),
        *(("listen", value, "':6783'") for value in (None, 6783)),
        *(("advertise", value, "list of address") for value in ("a", 5, None, [5])),
        *(("peers", value, "list of address") for value in ("a", 5, None, [None])),
        *(("password", value, "string or None") for value in (5, b"secret")),
        *(("owner", value, "string or None") for value in (5, b"owner")),
        *(("token", value, "string or None") for value in (5, b"secret")),
        *(("psk", value, "bytes or None") for value in ("secret", 5)),
        *(("also_accept", value, "list of passwords") for value in ("a", b"a", 5, [None])),
        *(("mtu", value, "integer") for value in ("big", None, 1400.0, True)),
        *(("discovery", value, "True or False") for value in ("no", 1, None)),
        ("open", "no", "True or False"),
        *(
            (name, value, "True or False")
            for name in ("tcp_fallback", "force_tcp", "nat_traversal", "multicast_snooping")
            for value in ("no", 1, None)
        ),
        *(("conn_limit", value, "integer") for value in ("3", True)),
        *(("degree", value, "integer") for value in ("32", False)),
        *(("ciphers", value, "CipherId") for value in ("a", ["a"], 5)),
        *(("rekey_after_s", value, "number") for value in ("9", None, True)),
        ("ephemeral", "yes", "True or False"),
        *(("ephemeral_lease_s", value, "number") for value in ("9", None)),
        *(("peer_lease_s", value, "number or None") for value in ("9", True)),
        *(("trusted_subnets", value, "list of address") for value in ("::/0", [5])),
        *(("offloads", value, "Offload") for value in ("tso", ["tso"])),
        *(("relay_mbps", value, "integer") for value in ("100", 1.5, True)),
    ],
)
def test_setting_of_wrong_type_is_rejected(setting: str, value: Any, expected: str) -> None:
    with pytest.raises(ConfigError) as caught:
        MeshConfig(**{setting: value})
    line = str(caught.value)
    assert line.startswith(setting)
    assert expected in line
    assert "\n" not in line
    assert "secret" not in line, "the message may be logged"


def test_every_setting_has_a_case_above() -> None:
    marks = test_setting_of_wrong_type_is_rejected.pytestmark
    settings = {case[0] for case in marks[0].args[1]}
    assert settings == {field.name for field in MeshConfig.__attrs_attrs__}


def test_list_settings_accept_any_iterable() -> None:
    assert MeshConfig(peers=iter(["a", "b"])).peers == ("a", "b")
    assert MeshConfig(ciphers=list(CipherId), rekey_after_s=60).rekey_after_s == 60  # type: ignore[arg-type]


def test_non_config_argument_is_rejected_without_showing_it() -> None:
    with pytest.raises(ConfigError, match=r"\bstr\b.*MeshConfig") as caught:
        Mesh("secret")  # type: ignore[arg-type]
    assert "secret" not in str(caught.value)


def test_non_string_peer_address_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"5: .*string.*HOST:PORT"):
        parse_peer(5)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("mutate", "pattern"),
    [
        (lambda: OrSet().add(A, 3), r"\b3\b.*\bstr"),  # type: ignore[arg-type]
        (lambda: OrSet().remove(A, 3), r"\b3\b.*\bstr"),  # type: ignore[arg-type]
        (lambda: OrMap().put(A, 3, b""), r"\b3\b.*\bstr"),  # type: ignore[arg-type]
        (lambda: OrMap().put(A, "k", "1"), r"'1'.*bytes"),  # type: ignore[arg-type]
        (lambda: LwwMap().put(A, b"k", b""), r"b'k'.*\bstr"),  # type: ignore[arg-type]
        (lambda: LwwMap().put(A, "k", "1"), r"'1'.*bytes"),  # type: ignore[arg-type]
        (lambda: LwwMap().put(A, "k", [1]), r"\[1\].*bytes"),  # type: ignore[arg-type]
        (lambda: LwwMap().remove(A, None), r"None.*\bstr"),  # type: ignore[arg-type]
        (lambda: LwwRegister().put(A, 5), r"\b5\b.*bytes"),  # type: ignore[arg-type]
        (lambda: Counter().add(A, 1.5), r"1\.5.*\bint"),  # type: ignore[arg-type]
        (lambda: Counter().add(A, "1"), r"'1'.*\bint"),  # type: ignore[arg-type]
    ],
)
def test_mutator_names_the_value_and_expected_type(
    mutate: Callable[[], object], pattern: str
) -> None:
    with pytest.raises(TypeError, match=pattern):
        mutate()
