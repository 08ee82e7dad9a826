"""The selection of a container's DNS names, and the warnings about the others."""

import pytest

from meshnet._util.hostnames import explain_unserved_names, select_names
from meshnet.features.endpoints import Entry
from meshnet.features.endpoints.aliases import split_entry
from meshnet.features.endpoints.entry import pack_entry

ALIASES = [f"tenant-{number}.storefront.shop.example.com" for number in range(64)]


def test_a_name_and_64_aliases_are_selected_without_a_warning():
    assert select_names(["web", *ALIASES, "web"]) == ("web", *ALIASES)
    assert explain_unserved_names(["web", *ALIASES, "web", ""]) == []


@pytest.mark.parametrize("name", ["x" * 64, "a b", "LocalHost", "a.localhost"])
def test_an_unservable_name_is_omitted_and_reported(name):
    assert select_names([name, "web"]) == ("web",)
    [warning] = explain_unserved_names([name, "web"])
    assert name in warning


@pytest.mark.parametrize("length", [3, 63])
def test_names_beyond_the_limit_are_omitted_and_reported(length):
    names = [f"{number:0{length}}" for number in range(300)]
    selected = select_names(names)
    assert len(selected) == 255
    for record in split_entry(Entry("web", names=selected, labels=(("k", "v" * 250),) * 4)):
        pack_entry(record)
    [warning] = explain_unserved_names(names)
    assert names[len(selected)] in warning
