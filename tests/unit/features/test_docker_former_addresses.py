"""A former address goes only to the container that has provably requested an address."""

import asyncio
from ipaddress import ip_network
from types import SimpleNamespace

import pytest

from meshnet.features.docker import former_addresses

POOL = ip_network("10.32.0.0/24")
FORMER = {"web": POOL[1], "db": POOL[2]}
ALL_USED = SimpleNamespace(user_of=lambda _address: "lease")
ALL_FREE = SimpleNamespace(user_of=lambda _address: None)


class FakeDockerd:
    """An API whose inspects block for ``locked`` containers, and fail for ``failing`` ones."""

    def __init__(self):
        self.states = {"web": "exited", "db": "restarting", "new": "created", "other": "running"}
        self.locked, self.failing, self.requests = (), (), 0
        self.former = former_addresses.FormerAddresses(self)
        for id_, address in FORMER.items():
            endpoints = [SimpleNamespace(addresses=[address])]
            self.former.record(ALL_USED, SimpleNamespace(id=id_, name=id_, endpoints=endpoints))

    async def read(self, target):
        self.requests += 1
        if target == "/containers/json?all=1":
            connected = {"NetworkSettings": {"Networks": {"mesh": {"IPAddress": str(POOL[9])}}}}
            return [{"Id": i, "State": state} | connected for i, state in self.states.items()]
        if target.startswith("/containers/json"):
            if "list" in self.locked:
                await asyncio.Event().wait()
            return [{"Id": each} for each in self.states if each in target]
        if target.split("/")[2] in self.failing:
            raise ConnectionResetError
        if target.split("/")[2] in self.locked:
            await asyncio.Event().wait()
        return {}

    def request_address(self, *locked, name=""):
        self.locked, self.requests = locked, 0
        return asyncio.run(self.former.find(ALL_FREE, POOL, name))


def test_only_the_former_container_gets_the_address():
    dockerd = FakeDockerd()
    for name in ("new", "other", "db", "web"):
        assert dockerd.request_address(name) == FORMER.get(name)


@pytest.mark.parametrize("second", ["db", "new", "other"])
def test_simultaneous_requests_get_no_former_address(second, monkeypatch):
    monkeypatch.setattr(former_addresses, "_TIMEOUT_S", 0.2)
    dockerd = FakeDockerd()
    assert dockerd.request_address("web", second) is None
    monkeypatch.setattr(former_addresses, "_TIMEOUT_S", None)  # The batch must not wait again.
    assert dockerd.request_address("web", second) is None


def test_failed_inspect_excludes_no_container():
    dockerd = FakeDockerd()
    dockerd.failing = ("new",)
    assert dockerd.request_address("web") is None


def test_dockerd_that_blocks_no_inspect_identifies_no_container():
    dockerd = FakeDockerd()
    dockerd.states = {"web": "exited"}
    assert dockerd.request_address() is None


def test_removed_containers_cause_no_further_requests():
    dockerd = FakeDockerd()
    dockerd.states = {"new": "created"}
    for requests in (1, 0):
        assert dockerd.request_address("new") is None
        assert dockerd.requests == requests


@pytest.mark.parametrize("locked", [("web", "db"), ("list",)], ids=["together", "dockerd-starts"])
def test_named_containers_get_their_former_addresses(locked):
    dockerd = FakeDockerd()
    for name in ("new", "db", "web"):
        assert dockerd.request_address(*locked, name=name) == FORMER.get(name)


def test_namesake_of_a_removed_container_gets_another_address():
    dockerd = FakeDockerd()
    del dockerd.states["web"]
    assert dockerd.request_address(name="web") is None
