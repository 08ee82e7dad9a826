"""Tests for the state left in systemd-resolved when configuring it fails."""

from ipaddress import ip_address

import pytest

from meshnet.errors import TapError
from meshnet.features.dns import BindAddress
from meshnet.features.dns.service import HostResolver
from meshnet.linux import resolved

LISTEN_ADDRESSES = [BindAddress(ip_address("10.32.0.1"), 53)]


class FakeResolved:
    """A fake resolvectl for one device, which fails to change the setting ``rejected``."""

    def __init__(self):
        self.settings, self.rejected, self.incarnation = {}, "", 1

    def run(self, _program, _dashes, name, _device, *values):
        if name == "revert":
            self.settings.clear()
        elif values and name == self.rejected:
            raise TapError("resolvectl failed")
        elif values:
            self.settings[name] = " ".join(values)
        return f"Link 1 (lo): {self.settings.get(name, '')}"


@pytest.fixture
def fake_resolved(monkeypatch):
    fake = FakeResolved()
    monkeypatch.setattr(resolved, "run_program", fake.run)
    monkeypatch.setattr(resolved, "get_resolved_incarnation", lambda: fake.incarnation)
    monkeypatch.setattr(resolved, "is_resolved_in_netns", lambda: True)
    return fake


def test_partially_applied_settings_are_rolled_back(fake_resolved):
    fake_resolved.rejected, host = "dns", HostResolver("mesh.internal")
    host.reconcile("lo", LISTEN_ADDRESSES)
    assert [trouble.id for trouble in host.troubles()] == ["dns-not-on-host"]
    host.revert()
    assert fake_resolved.settings == {}


def test_foreign_servers_set_after_a_resolved_restart_are_preserved(fake_resolved):
    host = HostResolver("mesh.internal")
    host.reconcile("lo", LISTEN_ADDRESSES)
    assert (host.device, fake_resolved.settings["dns"]) == ("lo", "10.32.0.1")
    fake_resolved.incarnation, fake_resolved.settings = 2, {"dns": "192.0.2.77"}
    host.reconcile("lo", LISTEN_ADDRESSES)
    host.revert()
    assert fake_resolved.settings == {"dns": "192.0.2.77"}
