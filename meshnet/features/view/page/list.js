// The list view: a sortable table with the same data, filter, search and details as the graph.

import { LISTS } from "./columns.js";
import { compareNames } from "./format.js";
import { button, element, html, render, setText } from "./markup.js";
import { icon, isFault } from "./severity.js";

// Longer lists are virtualised, which hides rows from find-in-page and screen readers.
const MAX_UNVIRTUALISED_ROWS = 800;
const OVERSCAN_ROWS = 12;
// Each changed cell costs a layout, so rows outside the viewport are refreshed in turns, this many per draw.
const MAX_OFFSCREEN_UPDATES = 60;
// Rates change every 2 s, and rows that reorder that often are unreadable.
const REORDER_MS = 10_000;
// A clicked row keeps the focus indefinitely, so removed rows must expire even while the list is in use.
const REMOVED_ROW_MS = 60_000;

/** Rank an item for the default order: faulty items, then the clients that they affect, and then all others. */
const rankFault = (item) => (isFault(item) ? Number(Boolean(item.isAffected)) : 2);

/** Return the {column, isAscending, isDefault} that the options give a list. */
function getSorting({ columns, sortedBy }, { rows, sort }) {
  const [, heading, direction] = sort.find((each) => each.startsWith(`${rows}.`))?.split(".") ?? [];
  const chosen = columns.find((each) => each.heading === heading);
  if (chosen) return { column: chosen, isAscending: direction === "asc", isDefault: false };
  const column = columns.find((each) => each.heading === sortedBy);
  return { column, isAscending: !column.isNumber, isDefault: true };
}

export class ListView {
  #table = element("list").querySelector("table");
  #body = this.#table.tBodies[0];
  /** The items in row order, and the time of removal by the id of each that has since been removed. */
  #items = [];
  #removedAt = new Map();
  #orderedAt = 0;
  #rowsById = new Map();
  #rowHeight = 30;
  #nextOffscreenRow = 0;
  #shown = null;

  constructor() {
    // Scroll events do not bubble, and on a phone the whole page scrolls.
    const onScroll = () => this.#isLong && this.#table.offsetParent && this.#drawRows();
    document.addEventListener("scroll", onScroll, { capture: true, passive: true });
    addEventListener("resize", onScroll);
  }

  get #isLong() {
    return this.#items.length > MAX_OFFSCREEN_UPDATES;
  }

  get #isVirtualised() {
    return this.#items.length > MAX_UNVIRTUALISED_ROWS;
  }

  /** Return the option `sort` for the column with this heading, which is reversed if it is already the sort column. */
  sortBy(heading, { rows, sort }) {
    const { list, sorting } = this.#shown;
    const column = list.columns.find((each) => each.heading === heading);
    const isAscending = sorting.column === column ? !sorting.isAscending : !column.isNumber;
    const others = sort.filter((each) => !each.startsWith(`${rows}.`));
    return [...others, `${rows}.${heading}.${isAscending ? "asc" : "desc"}`];
  }

  draw({ mesh, options, filter, found }) {
    const list = LISTS[options.rows];
    const before = this.#shown;
    const columns = list.columns.filter((column) => column.isShown?.(mesh) ?? true);
    const layout = columns.map((column) => column.heading).join();
    const search = JSON.stringify([found?.serverStatus, options.find, options.only, options.system, options.sort]);
    this.#shown = { mesh, list, columns, layout, search, sorting: getSorting(list, options), selected: options.on };
    if (before?.layout !== layout) {
      this.#rowsById.clear();
      this.#body.replaceChildren();
    }

    const items = list.items(mesh, found).filter((item) => !filter.removes(item.id));
    const hasViewChanged = ["mesh", "list", "search"].some((key) => before?.[key] !== this.#shown[key]);
    const isInUse = this.#body.matches(":hover, :focus-within");
    const isDue = performance.now() - this.#orderedAt >= REORDER_MS;
    if (hasViewChanged || (isDue && !isInUse)) this.#order(items);
    else this.#keepOrder(items, isInUse);

    this.#drawHead();
    this.#nextOffscreenRow += MAX_OFFSCREEN_UPDATES;
    const wasEmpty = this.#body.rows.length === 0;
    this.#drawRows();
    // The row height can be measured only after the first render.
    if (wasEmpty && this.#isVirtualised) this.#drawRows();
    element("empty").hidden = this.#items.length > 0;
    const scope = found ? "found" : filter.isActive ? "match the filter" : (list.formatScope?.(mesh) ?? "yet");
    setText(element("empty"), `No ${list.caption.toLowerCase()} ${scope}.`);
  }

  /** Move the focus by `step` rows. An infinite step moves to the first or last row. */
  moveFocus(step) {
    const id = document.activeElement.closest("tr").dataset.value;
    const from = this.#items.findIndex((item) => item.id === id);
    const to = Math.max(0, Math.min(this.#items.length - 1, from + step));
    const row = () => this.#rowsById.get(this.#items[to].id)?.node;
    if (!row()) this.#drawRows(to);
    row().querySelector("button").focus();
  }

  #order(items) {
    const { mesh, list, sorting } = this.#shown;
    const { column, isAscending } = sorting;
    const compare = column.isNumber ? (one, other) => one - other : compareNames;
    const direction = isAscending ? 1 : -1;
    const getName = list.columns[0].value;
    const keyed = items.map((item) => ({ item, value: column.value(item, mesh), name: getName(item, mesh) }));
    keyed.sort((one, other) => direction * compare(one.value, other.value) || compareNames(one.name, other.name));
    this.#items = keyed.map(({ item }) => item);
    if (sorting.isDefault) this.#items.sort((one, other) => rankFault(one) - rankFault(other));
    this.#removedAt.clear();
    this.#orderedAt = performance.now();
  }

  /** Append new items without re-sorting. While the list is hovered or focused, keep removed rows too. */
  #keepOrder(items, isInUse) {
    const present = new Map(items.map((item) => [item.id, item]));
    const now = performance.now();
    const focusedId = document.activeElement?.closest("#list tr")?.dataset.value;
    const getRemovedAt = (id) => this.#removedAt.get(id) ?? now;
    const lingers = (id) => isInUse && (id === focusedId || now - getRemovedAt(id) < REMOVED_ROW_MS);
    const kept = this.#items.filter(({ id }) => present.has(id) || lingers(id));
    const keptIds = new Set(kept.map((item) => item.id));
    const added = items.filter((item) => !keptIds.has(item.id));
    this.#items = [...kept.map((item) => present.get(item.id) ?? item), ...added];
    this.#removedAt = new Map([...keptIds].filter((id) => !present.has(id)).map((id) => [id, getRemovedAt(id)]));
  }

  #drawHead() {
    const { list, columns, sorting } = this.#shown;
    const direction = sorting.isAscending ? "ascending" : "descending";
    const headings = columns.map((column) => {
      const sort = button("sortBy", column.heading, column.heading, "");
      const sorted = column === sorting.column ? direction : "none";
      return html`<th scope="col" class="${column.cssClass}" aria-sort="${sorted}">${sort}</th>`;
    });
    setText(this.#table.caption, list.caption);
    render(this.#table.tHead, html`<tr aria-rowindex="1">${headings}</tr>`);
    this.#table.ariaRowCount = this.#items.length + 1;
    this.#table.classList.toggle("virtual", this.#isVirtualised);
  }

  /** Return the [first, end) range of the rows in the viewport, or of those near row `around`. */
  #findVisibleRange(around) {
    const count = this.#items.length;
    if (!this.#isLong) return [0, count];
    this.#rowHeight = this.#body.rows[1]?.getBoundingClientRect().height || this.#rowHeight;
    const length = Math.ceil(innerHeight / this.#rowHeight) + 2 * OVERSCAN_ROWS;
    const topRow = around ?? this.#findTopRow();
    const first = Math.max(0, Math.min(count - length, topRow - OVERSCAN_ROWS));
    return [first, Math.min(count, first + length)];
  }

  #findTopRow() {
    if (this.#isVirtualised) return Math.floor(-this.#body.getBoundingClientRect().top / this.#rowHeight);
    // Rows whose text wraps differ in height, so bisect them.
    const { rows } = this.#body;
    let [low, high] = [0, rows.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if (rows[middle].getBoundingClientRect().bottom > 0) high = middle;
      else low = middle + 1;
    }
    return low;
  }

  #drawRows(around) {
    const [top, bottom] = this.#findVisibleRange(around);
    const count = this.#items.length;
    const [first, end] = this.#isVirtualised ? [top, bottom] : [0, count];
    const turn = this.#nextOffscreenRow % count;
    const isDue = (index) => (index >= top && index < bottom) || (index - turn + count) % count < MAX_OFFSCREEN_UPDATES;
    const items = this.#items.slice(first, end);
    const visibleIds = new Set(items.map((item) => item.id));
    const focused = this.#body.contains(document.activeElement) && document.activeElement;
    for (const [id, row] of this.#rowsById) {
      if (visibleIds.has(id)) continue;
      row.node.remove();
      this.#rowsById.delete(id);
    }
    let next = this.#body.firstChild;
    items.forEach((item, index) => {
      if (!this.#rowsById.has(item.id)) this.#rowsById.set(item.id, new Row(item.id, this.#shown));
      const row = this.#rowsById.get(item.id);
      if (isDue(first + index) || row.isOutdated(item, this.#shown)) row.drawCells(item, this.#shown);
      row.drawState(item, this.#shown, { index: first + index, isGone: this.#removedAt.has(item.id) });
      if (row.node === next) next = next.nextSibling;
      else this.#body.insertBefore(row.node, next);
    });
    this.#body.style.setProperty("--above", `${first * this.#rowHeight}px`);
    this.#body.style.setProperty("--below", `${(this.#items.length - end) * this.#rowHeight}px`);
    if (focused && focused !== document.activeElement) {
      (focused.isConnected ? focused : element("list")).focus({ preventScroll: true });
    }
  }
}

/** A table row, updated through the DOM instead of markup because hundreds change with each delta. */
class Row {
  node = document.createElement("tr");
  #icon = document.createElement("span");
  #summary = document.createElement("small");
  #cells = [document.createElement("button")];
  #mesh = null;
  #level = "";
  #status;

  constructor(id, { columns }) {
    Object.assign(this.node.dataset, { action: "select", value: id });
    const header = document.createElement("th");
    header.scope = "row";
    header.append(this.#icon, this.#cells[0], this.#summary);
    this.#cells[0].className = "link";
    this.node.append(header);
    for (const { cssClass } of columns.slice(1)) {
      const cell = this.node.insertCell();
      cell.className = cssClass;
      this.#cells.push(cell);
    }
  }

  /** Return true if the cells must not wait for their turn: they are empty, of another time, or of another status. */
  isOutdated(item, { mesh }) {
    return mesh !== this.#mesh || item.level !== this.#level || item.status !== this.#status;
  }

  drawCells(item, { mesh, list, columns }) {
    columns.forEach((column, position) => setText(this.#cells[position], column.text(item, mesh)));
    setText(this.#summary, list.summary(item, mesh));
    if (item.level !== this.#level) render(this.#icon, icon(item.level));
    [this.#mesh, this.#level, this.#status] = [mesh, item.level, item.status];
  }

  drawState(item, { selected }, { index, isGone }) {
    this.node.classList.toggle("removed", isGone);
    this.#set("aria-current", String(item.id === selected));
    // aria-rowindex is 1-based, and the header is row 1.
    this.#set("aria-rowindex", String(index + 2));
  }

  #set(attribute, value) {
    if (this.node.getAttribute(attribute) !== value) this.node.setAttribute(attribute, value);
  }
}
