// Renders the radio groups and drop-down lists that choose one value.

import { getLabelKey, getTitle } from "./dimensions.js";
import { element, html, render } from "./markup.js";
import { CHOICES } from "./options.js";

/** Render the radio group of an enumerated option into the element of the same name. */
export function drawRadios(choice, chosen) {
  const radios = Object.entries(CHOICES[choice]).map(([value, label]) => {
    const isChosen = value === chosen;
    return html`<button role="radio" aria-checked="${String(isChosen)}" tabindex="${isChosen ? 0 : -1}"
      data-action="setOption" data-choice="${choice}" data-value="${value}">${label}</button>`;
  });
  render(element(choice), radios);
}

/** Fill a select element from entries [value, text, isLabel?]. Labels get a section of their own. */
export function drawSelect(id, entries, chosen) {
  const toOption = ([value, text]) => html`<option value="${value}">${text}</option>`;
  const labels = entries.filter(([, , isLabel]) => isLabel).map(toOption);
  const others = entries.filter(([, , isLabel]) => !isLabel).map(toOption);
  const select = element(id);
  // An assignment would reset the highlighted entry of an open list, so it is made only if something has changed.
  const before = select.textContent;
  render(select, [others, labels.length > 0 && html`<optgroup label="Labels">${labels}</optgroup>`]);
  if (select.dataset.chosen !== chosen || select.textContent !== before) select.value = chosen;
  select.dataset.chosen = chosen;
}

export const describeDimension = (by) => [by, getTitle(by), getLabelKey(by) !== null];
