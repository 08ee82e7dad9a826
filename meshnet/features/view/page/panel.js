// The details panel for the selected item, including its focus management.

import { describe } from "./details.js";
import { button, element, html, render } from "./markup.js";
import { icon } from "./severity.js";
import { byRankThenAge, findTroubles, renderMessage, renderRemedy } from "./troubles.js";

const MAX_TROUBLES = 10;
const MAX_RELATED_TROUBLES = 3;
const RELATED_TROUBLES = "Related troubles";

export class DetailsPanel {
  /** {kind, name} of the displayed item, or null. */
  shown = null;
  expanded = new Set();
  #node = element("panel");
  #id = "";
  #opener = null;
  #omittedEndpoint = null;

  constructor(series) {
    this.series = series;
  }

  draw({ mesh, options, found, playbackTime, isNarrow }) {
    const id = options.on;
    if (id !== this.#id) {
      this.#id = id;
      this.expanded.clear();
      this.#node.scrollTop = 0;
    }
    // Retain an omitted endpoint, so that its details outlive the search that found it.
    this.#omittedEndpoint = found?.endpoints.find((item) => item.id === id && item.isOmitted) ?? this.#omittedEndpoint;
    const [series, expanded, omittedEndpoint] = [this.series, this.expanded, this.#omittedEndpoint];
    this.shown = id ? describe({ mesh, series, playbackTime, expanded, omittedEndpoint }, id) : null;

    const hadFocus = this.#node.contains(document.activeElement);
    if (this.#node.hidden) this.#opener = document.activeElement;
    this.#node.hidden = !this.shown;
    // On a phone the panel covers the page, so make the content behind it inert.
    const covers = isNarrow && Boolean(this.shown);
    for (const behind of ["header", "toolbar", "troubles", "content", "timeline"]) element(behind).inert = covers;

    if (this.shown) render(this.#node, renderPanel(mesh, id, this.shown, expanded));
    else if (hadFocus) this.#restoreFocus();
  }

  focus() {
    this.#node.focus({ preventScroll: true });
  }

  #restoreFocus() {
    // The opener may have been removed, and only one of the graph and the list is displayed.
    for (const candidate of [this.#opener, element("graph"), element("list")]) {
      candidate?.focus({ preventScroll: true });
      if (candidate !== document.body && document.activeElement === candidate) return;
    }
  }
}

function renderPanel(mesh, id, { kind, name, body, related }, expanded) {
  const own = findTroubles(mesh, id);
  const paragraph = (trouble, content) => html`<p class="trouble">${icon(trouble.level)} <span>${content}</span></p>`;
  const withRemedy = (each) => paragraph(each, [renderMessage(mesh, each), " ", renderRemedy(mesh, each)]);
  // The troubles of a group's members are links without a remedy, so that they do not displace the group's details.
  const asLink = (trouble) => paragraph(trouble, button("goToTrouble", trouble.id, renderMessage(mesh, trouble)));
  const isRelated = (trouble) => !own.includes(trouble) && trouble.about.some((each) => related?.has(each));
  const others = [...mesh.troubles.values()].filter(isRelated).sort(byRankThenAge);
  const shown = expanded.has(RELATED_TROUBLES) ? others : others.slice(0, MAX_RELATED_TROUBLES);
  const rest = others.length - shown.length;
  return html`<header><p>${kind}</p>
      <button class="close" data-action="close" aria-label="Close details">×</button><h2>${name}</h2></header>
    <div>${own.slice(0, MAX_TROUBLES).map(withRemedy)}${shown.map(asLink)}
      ${rest > 0 && button("expand", RELATED_TROUBLES, `and ${rest} more`, "link more")}</div>${body}`;
}
