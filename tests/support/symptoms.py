"""Asserts how the live view's page presents a planted fault, on Compose and on Kubernetes alike."""

from __future__ import annotations

import re
import time
from typing import NamedTuple

from playwright.sync_api import Page, expect

from support.browser import TIMEOUT_S, troubles

# The graph draws on a canvas, so this reads the model from which it draws.
_LIST_MARKS = """() => {
  const { groups, edges, failures } = liveView.model();
  const all = [...groups.values()];
  const name = (id) => all.find((group) => group.id === id)?.name;
  return [
    ...all.map((group) => `${group.name}: ${group.note}`),
    ...all.flatMap((group) => group.endpoints.map((each) => `${group.name}: ${each.status}`)),
    ...[...edges.values()].filter((each) => each.link?.loss > 0.02)
      .map((each) => `${[name(each.a), name(each.b)].sort().join(" - ")}: loss`),
    ...[...failures.values()].map((each) => `${name(each.a)} -> ${name(each.b)}: ${each.text}`),
  ];
}"""


class Symptom(NamedTuple):
    """Regular expressions for what the page must show, when it is grouped ``by`` this key.

    The first trouble must match all of ``headline``. ``mark`` must match ``GROUP: STATUS`` for a
    container or a group, ``CLIENT -> SERVER: TEXT`` for a failure's edge, or ``HOST - HOST: loss``.
    """

    headline: tuple[str, ...]
    mark: str
    by: str = "service"


def set_options(page: Page, **options: object) -> None:
    """Replace the view's state in the URL, without reloading the page."""
    fragment = "&".join(f"{key}={value}" for key, value in options.items())
    page.evaluate("(fragment) => { location.hash = fragment; }", fragment)


def expect_quiet(page: Page) -> None:
    """Assert that no trouble is active. Resolved troubles may still be listed."""
    expect(troubles(page)).to_have_text([])
    expect(page.locator("#troubles")).to_contain_text(re.compile(r"^\s*Healthy|Resolved"))


def expect_symptom(page: Page, symptom: Symptom) -> None:
    """Assert that the headline names the fault's cause and subjects, and the graph marks it."""
    pattern = "".join(f"(?=.*(?:{each}))" for each in symptom.headline)
    expect(troubles(page).first).to_have_text(re.compile(pattern, re.IGNORECASE | re.DOTALL))
    deadline = time.monotonic() + TIMEOUT_S
    while not re.search(symptom.mark, marks := "\n".join(page.evaluate(_LIST_MARKS))):
        assert time.monotonic() < deadline, f"no mark matches {symptom.mark!r}:\n{marks}"
        page.wait_for_timeout(40)
