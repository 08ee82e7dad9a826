// HTML templating, and the only path from data into the DOM. Names, labels and images are untrusted, so everything
// outside a template literal is escaped.

/** Trusted HTML. It is a class so that JSON data cannot forge it. */
class Markup {
  constructor(source) {
    this.source = source;
  }
}

function toHtml(value) {
  if (value instanceof Markup) return value.source;
  if (Array.isArray(value)) return value.map(toHtml).join("");
  if (value === false || value == null) return "";
  return String(value).replace(/[&<>"']/g, (character) => `&#${character.charCodeAt(0)};`);
}

/** Template tag that escapes all values except Markup. It joins arrays, and omits false and null. */
export function html(parts, ...values) {
  return new Markup(parts.map((part, index) => part + toHtml(values[index])).join(""));
}

/** Render a node's text, which has its commands in backticks. */
export function renderCode(text) {
  return text && text.split(/`([^`]+)`/).map((part, index) => (index % 2 === 1 ? html`<code>${part}</code>` : part));
}

export const element = (id) => document.getElementById(id);

/** Set a node's text only if it differs, because screen readers announce every write. */
export function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

const renderedHtml = new WeakMap();

/** Patch `parent` to match `content`. New nodes would lose the selection, a pending click and screen reader focus. */
export function render(parent, content) {
  const source = toHtml(content);
  if (renderedHtml.get(parent) === source) return;
  renderedHtml.set(parent, source);

  const focused = parent.contains(document.activeElement) ? document.activeElement : null;
  const actionKey = focused && getActionKey(focused);
  const template = document.createElement("template");
  template.innerHTML = source;
  patchChildren(parent, template.content);
  if (actionKey && getActionKey(document.activeElement) !== actionKey) {
    // Rows were reordered: move the focus to the same control, or else to the nearest container.
    const same = [...parent.querySelectorAll("button")].find((button) => getActionKey(button) === actionKey);
    (same ?? parent.closest("[tabindex]"))?.focus({ preventScroll: true });
  }
}

function getActionKey({ dataset }) {
  return dataset.action ? `${dataset.action} ${dataset.value}` : null;
}

function patchChildren(parent, desired) {
  const present = [...parent.childNodes];
  const next = [...desired.childNodes];
  next.forEach((node, index) => {
    if (index < present.length) patch(present[index], node);
    else parent.append(node);
  });
  for (const node of present.slice(next.length)) node.remove();
}

function patch(node, desired) {
  if (node.nodeName !== desired.nodeName) {
    node.replaceWith(desired);
  } else if (node.nodeType === Node.TEXT_NODE) {
    if (node.data !== desired.data) node.data = desired.data;
  } else {
    for (const name of node.getAttributeNames()) {
      if (!desired.hasAttribute(name)) node.removeAttribute(name);
    }
    for (const { name, value } of desired.attributes) {
      if (node.getAttribute(name) !== value) node.setAttribute(name, value);
    }
    patchChildren(node, desired);
  }
}

/** Render a button that controls.js dispatches to the named action with `value`. */
export function button(action, value, content, cssClass = "link") {
  return html`<button class="${cssClass}" data-action="${action}" data-value="${value}">${content}</button>`;
}

export function announce(text) {
  element("announcer").textContent = text;
}
