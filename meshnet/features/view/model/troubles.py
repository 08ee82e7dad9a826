"""Merges the troubles (health warnings) of all hosts into one deduplicated, mesh-wide list.

A text is a template: ``{0}`` is the name of ``about[0]``, and ``{ago}`` is the trouble's age.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from meshnet._util.trouble_kinds import Scope, get_kind
from meshnet.features.view.facts import TroubleFact
from meshnet.features.view.model.entities import (
    Item,
    Items,
    MeshState,
    build_link_id,
    compute_id,
    filter_facts,
)

RANKS = {"bad": 10, "warn": 20, "note": 30}
"""The position in the list, by level."""
# A lost host explains much of the rest. A kernel's lack is permanent, and must not hide any news.
_FIXED_RANKS = {"peer-lost": 0, "kernel-feature-missing": 40}
# Loss is measured over 20 probes, so a lower figure stands for a single lost one.
_MIN_REPEATED_LOSS = 0.08
# Number of troubles of one kind at which they collapse into one entry. The threshold is higher if
# each has its own text and command, because collapsing discards those.
_COLLAPSE_SIMILAR_AT, _COLLAPSE_DISTINCT_AT = 3, 20


class TroubleReport(NamedTuple):
    """A trouble (health warning), the host that reported it, and its start in local time."""

    since: float
    peer: str
    trouble: TroubleFact


def get_severity(trouble: TroubleFact) -> str:
    return get_kind(trouble.id).level


def _concerns_pair(id_: str) -> bool:
    return get_kind(id_).scope is Scope.PAIR


def compute_outage_id(service_id: str) -> str:
    """Return the id of a service's lack of backends, whichever source reports it."""
    return compute_id("service-no-backend", service_id)


def compute_dedup_key(report: TroubleReport) -> str:
    """Return a key that is equal for all hosts' reports of the same trouble (health warning)."""
    trouble = report.trouble
    if _concerns_pair(trouble.id):
        return compute_id(trouble.id, *sorted((report.peer, trouble.about)))
    if trouble.id == "service-no-backend":
        return compute_outage_id(compute_id("service", trouble.about))
    if trouble.id == "address-conflict":
        return compute_id(trouble.id, trouble.about.partition(" ")[0])
    if get_kind(trouble.id).scope is Scope.MESH and trouble.about:
        return compute_id(trouble.id, trouble.about)
    return compute_id(trouble.id, report.peer, trouble.about)


def format_marker(report: TroubleReport, hosts: Items) -> str:
    """Return a short label of a trouble (health warning) for the live view's timeline."""
    trouble = report.trouble
    name, other = (hosts.get(id_, {}).get("name", id_[:8]) for id_ in (report.peer, trouble.about))
    if trouble.id == "peer-lost":
        return f"{other} unreachable"
    label = trouble.id.replace("-", " ")
    return f"{name} and {other}: {label}" if _concerns_pair(trouble.id) else f"{name}: {label}"


def merge_troubles(state: MeshState, links: Items) -> Items:
    """Return the deduplicated troubles (health warnings) of all hosts as live view items.

    This modifies ``state``: it flags address conflicts and adds hosts whose links were refused.
    """
    first: dict[str, TroubleReport] = {}
    local = state.network.peer
    for report in sorted(_iter_reports(state), key=lambda each: (each.peer != local, each.peer)):
        known = first.setdefault(compute_dedup_key(report), report)
        first[compute_dedup_key(report)] = known._replace(since=min(known.since, report.since))
    is_cut_off = any(each.peer == local and each.trouble.id == "cut-off" for each in first.values())
    for report in (*_iter_lossy_links(state, links), *([] if is_cut_off else _iter_lost(state))):
        first.setdefault(compute_dedup_key(report), report)
    formatter = _TroubleFormatter(state, links)
    lost = {id_ for id_, host in state.hosts.items() if host["state"] == "gone"}
    kinds: dict[tuple[str, bool], list[Item]] = defaultdict(list)
    items = [{"id": key, **formatter.build_item(report)} for key, report in first.items()]
    for item in _merge_equal_notes(items):
        # A lost host explains the troubles of its own links, so they must not absorb other links'.
        is_symptom = _concerns_pair(item["kind"]) and not lost.isdisjoint(item["about"])
        kinds[item["kind"], is_symptom].append(item)
    listed: list[Item] = []
    for (kind, is_symptom), items in kinds.items():
        differ_only_in_hosts = kind == "peer-lost" or _concerns_pair(kind)
        are_similar = differ_only_in_hosts or len({item["text"] for item in items}) == 1
        is_few = len(items) < (_COLLAPSE_SIMILAR_AT if are_similar else _COLLAPSE_DISTINCT_AT)
        id_ = compute_id(kind, "symptom") if is_symptom else compute_id(kind)
        listed += items if is_few else [formatter.collapse(kind, items) | {"id": id_}]
    return {item["id"]: item for item in listed}


def _merge_equal_notes(items: list[Item]) -> Iterator[Item]:
    """Yield the items, but only the oldest of the equal notes that several hosts report."""
    notes: dict[tuple[str, str], list[Item]] = defaultdict(list)
    for item in items:
        if item["level"] == "note" and not _concerns_pair(item["kind"]):
            notes[item["kind"], item["text"]].append(item)
        else:
            yield item
    for equal in notes.values():
        first, *others = sorted(equal, key=lambda item: (item["since"], item["id"]))
        if others:
            hosts = f"{len(others)} more hosts" if others[1:] else f"{{{len(first['about'])}}}"
            first["text"] += f" The same applies to {hosts}."
            first["about"] += [each["about"][0] for each in others]
        yield first


def _iter_reports(state: MeshState) -> Iterator[TroubleReport]:
    for peer, facts in state.facts.items():
        clock_offset_s = state.cluster.replicas[peer].clock_offset_s
        for trouble in filter_facts(TroubleFact, facts.values()):
            since = trouble.since + clock_offset_s
            # The view may see a host return before the reporter has cleared its trouble.
            is_about_up_host = trouble.id == "peer-lost" and state.is_up(trouble.about)
            if not (is_about_up_host and state.hosts[trouble.about]["since"] > since):
                yield TroubleReport(since, peer, trouble)


def _iter_lossy_links(state: MeshState, links: Items) -> Iterator[TroubleReport]:
    """Yield a trouble for each link that is drawn as lossy. Nodes report only a higher loss."""
    for link in links.values():
        if link.get("lossy"):
            advice = "Check the network between the two hosts."
            trouble = TroubleFact("packets-lost", 0.0, "", link["b"], advice)
            yield TroubleReport(state.time, link["a"], trouble)


def _iter_lost(state: MeshState) -> Iterator[TroubleReport]:
    """Yield a trouble for each host that is drawn as lost. Nodes first wait for its return."""
    for id_, host in state.hosts.items():
        if host["state"] == "gone" and not host.get("left") and state.network.peer in state.hosts:
            trouble = TroubleFact("peer-lost", 0.0, "", id_, "Check that host and its network.")
            yield TroubleReport(host["since"], state.network.peer, trouble)


def escape_braces(text: str) -> str:
    """Escape braces, so that untrusted text cannot contain placeholders."""
    return text.replace("{", "{{").replace("}", "}}")


class _TroubleFormatter:
    def __init__(self, state: MeshState, links: Items) -> None:
        self._state = state
        self._hosts = state.hosts
        self._links = links

    def build_item(self, report: TroubleReport) -> Item:
        trouble, name = report.trouble, self._hosts[report.peer]["name"]
        others = [each for each in trouble.about.split() if each in self._hosts]
        text = escape_braces(trouble.text.rstrip("."))
        item: Item = {
            "kind": trouble.id,
            "level": get_severity(trouble),
            "rank": _FIXED_RANKS.get(trouble.id, RANKS[get_severity(trouble)]),
            "since": round(report.since),
            "about": [report.peer, *others],
            "text": f"{{0}}: {text}.",
            "todo": trouble.advice,
            "mark": format_marker(report, self._hosts),
        }
        if trouble.command:
            item |= {"command": trouble.command, "on": name}
        elif not trouble.advice:
            item["todo"] = get_kind(trouble.id).advice
        if trouble.id == "peer-lost" and others:
            item |= self._describe_lost_peer(others[0])
            # A command supplied by another host must be run only on that host.
            is_local = report.peer == self._state.network.peer
            item |= {"on": "any host"} if is_local and trouble.command else {}
        elif _concerns_pair(trouble.id) and others:
            item |= self._describe_pair(report, others[0])
        elif trouble.id == "link-refused":
            refused = others[0] if others else self._add_refused_host(report)
            item |= {"about": [refused, report.peer], "text": f"{{1}}: {text}."}
        elif trouble.id == "service-no-backend" and trouble.about:
            about = [compute_id("service", trouble.about)]
            item |= {"about": about, "text": f"{text[:1].upper()}{text[1:]}."}
        elif trouble.id == "address-conflict":
            item |= self._describe_conflict(report, others)
        return item

    def _describe_lost_peer(self, peer: str) -> Item:
        count = sum(endpoint["host"] == peer for endpoint in self._state.endpoints.values())
        containers = "its container" if count == 1 else f"its {count} containers"
        suffix = f" with {containers}" if count else ""
        text = f"{{0}} is unreachable{suffix}: no peer has seen it for {{ago}}."
        return {"about": [peer], "text": text}

    def _describe_pair(self, report: TroubleReport, other: str) -> Item:
        trouble, pair = report.trouble, [report.peer, other]
        link = self._links.get(build_link_id(*pair))
        if link is None:
            return {}
        text = f"{{1}}: {escape_braces(trouble.text)}."
        item: Item = {"about": [link["id"], *pair], "text": text}
        if trouble.id == "relayed" and link["via"]:
            item["about"] += link["via"]
        elif trouble.id == "packets-lost" and link["loss"]:
            item["text"] = f"{{1}} and {{2}} have {100 * link['loss']:.0f} % packet loss."
            if link["loss"] < _MIN_REPEATED_LOSS:
                item |= {"level": "note", "rank": RANKS["note"]}
        if not trouble.command:
            one, argument = (self._hosts[peer]["name"] for peer in pair)
            # A nickname is untrusted, and users paste this command into a shell.
            if not argument.replace("-", "a").isalnum() or argument[0] == "-":
                argument = other
            item |= {"command": f"meshnet explain {argument}", "on": one}
        return item

    def _add_refused_host(self, report: TroubleReport) -> str:
        """Add a live view placeholder for a refused host known only by address; return its id."""
        address = report.trouble.about.partition(" ")[0]
        id_ = compute_id("refused", address)
        self._hosts[id_] = {
            "id": id_,
            "name": address,
            "state": "refused",
            "since": round(report.since),
            "underlay": [address],
            "overlay": [],
            "labels": {},
            "version": "",
        }
        return id_

    def _describe_conflict(self, report: TroubleReport, others: list[str]) -> Item:
        address = report.trouble.about.partition(" ")[0]
        endpoints = [e for e in self._state.endpoints.values() if address in e["addresses"]]
        for endpoint in endpoints:
            endpoint["state"] = "conflict"
        about = [*(endpoint["id"] for endpoint in endpoints), *others, report.peer]
        text = f"{escape_braces(report.trouble.text[:1].upper() + report.trouble.text[1:])}."
        if len(endpoints) == 2:
            escaped = escape_braces(address)
            text = f"{{0}} and {{1}} both use {escaped}, so traffic flaps between them."
        return {"about": about, "text": text, "mark": f"address conflict on {address}"}

    def collapse(self, kind: str, items: list[Item]) -> Item:
        """Collapse health warnings of one kind into one, with the text of the worst and oldest."""
        items.sort(key=lambda item: (item["rank"], item["since"], item["id"]))
        first, count = items[0], len(items)
        mark = f"{kind.replace('-', ' ')} ({count} times)"
        item = first | {"mark": mark}
        item["about"] = [*first["about"], *(each["about"][0] for each in items[1:])]
        if kind == "peer-lost":
            sites = Counter(self._hosts[id_]["labels"].get("site") for id_ in item["about"])
            is_one_site = len(sites) == 1 and all(sites)
            where = f" at site {escape_braces(next(iter(sites)))}" if is_one_site else ""
            item["text"] = f"{count} hosts{where} are unreachable, {{0}} for {{ago}}."
        else:
            noun = "pairs of hosts" if _concerns_pair(kind) else "cases"
            item["text"] += f" The same applies to {count - 1} more {noun}."
        return item
