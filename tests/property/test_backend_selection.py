"""The incremental matcher against a full scan, and memberships' sizes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.features.endpoints import Entry, Membership
from meshnet.features.endpoints.aliases import split_entry
from meshnet.features.endpoints.endpoints import fit_memberships
from meshnet.features.endpoints.entry import pack_entry, parse_entry
from meshnet.features.services.backends.matcher import Matcher, collect_facts, list_terms
from meshnet.features.services.model import Service, ServiceId
from meshnet.features.services.syntax import build_definition

_SELECTORS = ("", "tier=a", "tier=a,zone=b", "name=db", "kind=container", "host=h,service=web")
_SERVICES = st.builds(
    Service,
    st.builds(ServiceId, *map(st.sampled_from, (("web", "db"), ("", "shop"), ("", "mesh")))),
    st.sampled_from([build_definition("80", select=each) for each in _SELECTORS]),
    st.just(()),
)
_LABELS = st.dictionaries(
    st.sampled_from(("tier", "zone", "app")), st.sampled_from(("a", "b", "web"))
)
_ENTRIES = st.builds(
    lambda id_, names, labels, project, network: Entry(
        id_,
        "container",
        names=names,
        labels=tuple(labels.items()),
        project=project,
        network=network,
    ),
    st.sampled_from("123"),
    st.sampled_from([(), ("Web",), ("db", "web")]),
    _LABELS,
    st.sampled_from(("", "Shop", "other")),
    st.sampled_from(("", "Mesh", "other")),
)


def selects(service, entry):
    """Decide by the documented rules, for a container on the host `h`."""
    (name, project, network), terms = service.id, service.definition.selector
    labels = dict(entry.labels)
    values = {f"label:{key}": [value] for key, value in labels.items()}
    values |= {"name": [each.lower() for each in entry.names], "service": [labels.get("app")]}
    values |= {"kind": ["container"], "host": ["h"]}
    return (
        network in ("", entry.network.lower())
        and (project == entry.project.lower() or bool(terms and not project))
        and all(value in values.get(key, ()) for key, value in terms or [("name", name)])
    )


@pytest.mark.slow
@given(st.lists(st.tuples(_SERVICES | _ENTRIES, st.booleans()), max_size=30))
def test_matcher_agrees_with_a_full_scan(steps):
    matcher, services, entries = Matcher(), {}, {}
    for item, is_removed in steps:
        table = services if isinstance(item, Service) else entries
        versions = [*filter(None, [table.pop(item.id, None)]), *([] if is_removed else [item])]
        if not is_removed:
            table[item.id] = item
        if table is services:
            terms = [] if is_removed else list_terms(item.id, item.definition)
            expected = {e.id for e in entries.values() for s in versions if selects(s, e)}
            assert matcher.put_service(item.id, terms) == expected
        else:
            facts = frozenset() if is_removed else collect_facts(item, "h")
            expected = [s.id for s in services.values() if not is_removed and selects(s, item)]
            assert sorted(matcher.put_container(item.id, facts)) == sorted(expected)
    keys = {key for each in services.values() for key, _ in each.definition.selector}
    assert {f"label:{key}" for key in matcher.label_keys} == keys & {"label:tier", "label:zone"}


@pytest.mark.slow
@given(st.integers(0, 80), st.integers(0, 300), st.integers(1, 60))
def test_the_same_memberships_fit_in_every_state_and_displace_no_name(names, count, width):
    record = split_entry(Entry("c", names=tuple(f"{n:060}" for n in range(names))))[0]
    fitted = set()
    for state, reason in (("ready", ""), ("unhealthy", "x" * 80)):
        wanted = [Membership(f"//{n:0{width}}", state, reason) for n in range(count)]
        full = record.replaced(memberships=fit_memberships(record, wanted))
        assert parse_entry(pack_entry(full)) == full
        fitted.add(len(full.memberships))
    assert len(fitted) == 1
    assert names > 10 or fitted.pop() >= min(count, 20)
