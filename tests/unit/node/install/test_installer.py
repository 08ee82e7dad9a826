"""The installer picks a free range, derives addresses from peer names, and plans the password."""

import ipaddress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.features.ipam import DEFAULT_RANGES
from meshnet.features.ipam.ranges import choose_range
from meshnet.ids import PeerName
from meshnet.linux.routing.dependencies import Dependency, Role
from meshnet.linux.routing.local_networks import LocalNetwork
from meshnet.node.install import paths
from meshnet.node.install.config_editor import TomlValue
from meshnet.node.install.installer import derive_address, parse_subnet
from meshnet.node.install.secret_input import plan_secret_file
from meshnet.settings.secret_files import read_secrets


def taken(*networks: str) -> list[LocalNetwork]:
    return [LocalNetwork(ipaddress.ip_network(text), "eth0") for text in networks]


@pytest.mark.parametrize(
    ("existing", "chosen"),
    [
        ([], "10.32.0.0/12"),
        (["192.168.1.0/24", "fd00::/8"], "10.32.0.0/12"),
        (["10.40.1.0/24"], "10.160.0.0/12"),
        (["10.0.0.0/8"], "198.18.0.0/15"),
        (["10.0.0.0/8", "100.64.0.0/10"], "198.18.0.0/15"),
        (["10.0.0.0/8", "198.18.0.0/16"], None),
    ],
)
def test_ranges_in_use_are_skipped_and_reported(existing: list[str], chosen: str | None) -> None:
    choice = choose_range(taken(*existing))
    assert choice.range == (ipaddress.ip_network(chosen) if chosen else None)
    assert {each for _, each in choice.avoided} <= set(taken(*existing))
    assert len(choice.avoided) == (DEFAULT_RANGES.index(choice.range) if choice.range else 3)


@pytest.mark.parametrize(
    ("existing", "servers", "chosen"),
    [
        ([], ["192.0.2.53", "fd00::53"], "10.32.0.0/12"),
        ([], ["10.40.0.53"], "10.160.0.0/12"),
        (["10.170.0.0/16"], ["10.40.0.53"], "198.18.0.0/15"),
        (["10.40.0.0/16"], ["10.170.0.53", "198.18.0.2"], "10.160.0.0/12"),
    ],
)
def test_range_with_a_dependency_is_the_last_resort(
    existing: list[str], servers: list[str], chosen: str
) -> None:
    dependencies = [Dependency(ipaddress.ip_address(each), Role.RESOLVER) for each in servers]
    assert choose_range(taken(*existing), dependencies).range == ipaddress.ip_network(chosen)


@given(
    st.binary(min_size=16, max_size=16),
    st.sampled_from(
        [*DEFAULT_RANGES, ipaddress.ip_network("10.0.0.0/30"), ipaddress.ip_network("fd00::/64")]
    ),
)
def test_derived_address_is_a_stable_host_address(
    name: bytes, network: ipaddress.IPv4Network | ipaddress.IPv6Network
) -> None:
    address = derive_address(network, PeerName(name))
    assert address == derive_address(network, PeerName(name))
    assert address.network == network
    assert address.ip not in (network[0], network[-1])


@pytest.mark.parametrize(
    ("text", "is_network"),
    [
        ("10.32.0.0/12", True),
        ("10.32.0.7/12", False),
        ("fd00::/64", True),
        ("10.0.0.1/32", False),
        ("x", False),
    ],
)
def test_subnet_is_distinguished_from_a_host_address(text: str, is_network: bool) -> None:
    assert (parse_subnet(text) is not None) is is_network


def test_password_file_is_decoded_as_the_node_decodes_it(tmp_path: Path) -> None:
    source = tmp_path / "password"
    source.write_bytes("hunter2\r\n".encode("utf-16"))
    file = plan_secret_file({"password-file": [str(source)]}, {}, is_first=True)
    assert file is not None
    source.write_text(file.text, encoding="utf-8")
    source.chmod(0o600)
    assert read_secrets([("password-file", str(source))]).accepted[0] == "hunter2"


def test_existing_password_is_not_replaced_by_a_random_one(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """That would partition a host whose configuration was lost or whose password was pre-copied."""
    monkeypatch.setattr(paths, "PASSWORD", tmp_path / "password")
    changes: dict[str, TomlValue] = {}
    planned = plan_secret_file(changes, {}, is_first=True)
    assert planned is not None
    assert planned.path == paths.PASSWORD
    paths.PASSWORD.write_text("mesh password\n")
    changes.clear()
    assert plan_secret_file(changes, {}, is_first=True) is None
    assert changes == {"password-file": [str(paths.PASSWORD)]}
