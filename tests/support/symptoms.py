"""Asserts how the live view's page presents a planted fault, on Compose and on Kubernetes alike."""

import re
import time
from collections.abc import Callable
from typing import NamedTuple

from playwright.sync_api import Page, expect

from support.browser import TIMEOUT_S, troubles, wait_for_js
from support.troubles import MAY_LACK_ESP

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


_WATCH_SYMPTOM = f"""({{ headline, mark }}) => {{
  window.symptomShownAt = null;
  clearInterval(window.symptomTimer);
  window.symptomTimer = setInterval(() => {{
    const text = document.querySelector("#troubles .message")?.textContent ?? "";
    const isNamed = headline.every((each) => new RegExp(each, "is").test(text));
    if (isNamed && new RegExp(mark).test(({_LIST_MARKS})().join("\\n"))) {{
      window.symptomShownAt = Date.now() / 1000;
      clearInterval(window.symptomTimer);
    }}
  }}, 40);
}}"""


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
    """Assert that no trouble is active, except the kernel's. Resolved ones may still be listed."""
    active = troubles(page)
    if MAY_LACK_ESP:
        active = active.filter(has_not_text="CONFIG_INET_ESP")
    expect(active).to_have_text([])
    expect(page.locator("#troubles")).to_contain_text(re.compile("^Healthy"))


def watch_symptom(page: Page, symptom: Symptom) -> Callable[[], float]:
    """Return a function that waits for the Unix time at which the page first shows the symptom.

    The page records that time itself, as the test may then still be planting the fault.
    """
    # In another grouping, the headline would match, but the mark never would.
    wait_for_js(page, "(by) => liveView.model()?.by === by", symptom.by)
    page.evaluate(_WATCH_SYMPTOM, symptom._asdict())
    return lambda: wait_for_js(page, "() => window.symptomShownAt")


def expect_symptom(page: Page, symptom: Symptom) -> None:
    """Assert that the headline names the fault's cause and subjects, and the graph marks it."""
    pattern = "".join(f"(?=.*(?:{each}))" for each in symptom.headline)
    expect(troubles(page).first).to_have_text(re.compile(pattern, re.IGNORECASE | re.DOTALL))
    deadline = time.monotonic() + TIMEOUT_S
    while not re.search(symptom.mark, marks := "\n".join(page.evaluate(_LIST_MARKS))):
        assert time.monotonic() < deadline, f"no mark matches {symptom.mark!r}:\n{marks}"
        page.wait_for_timeout(40)
