// Connects the header's search box to MiniSearch.
const MAX_RESULTS = 10;

const box = document.querySelector("#manual-search");
const input = box.querySelector("input");
const status = box.querySelector("[role=status]");
const list = box.querySelector("ol");
const template = box.querySelector("template").content;
let loading;

/** Download the library and the index. A reader who never searches downloads neither. */
async function loadIndex() {
  const [{ default: MiniSearch }, { settings }, response] = await Promise.all([
    import("./minisearch/index.js"),
    import("./settings.js"),
    fetch(new URL("index.json", import.meta.url)),
  ]);
  return MiniSearch.loadJSON(await response.text(), settings);
}

function renderResult({ id, title, page, excerpt }) {
  const item = template.cloneNode(true);
  item.querySelector("a").href = new URL(`../${id}`, import.meta.url);
  item.querySelector("strong").textContent = title;
  item.querySelector("small").textContent = page === title ? "" : page;
  item.querySelector("p").textContent = excerpt;
  return item;
}

async function showResults() {
  if (!loading) status.textContent = "Loading the index…";
  let index;
  try {
    index = await (loading ??= loadIndex());
  } catch {
    loading = undefined;
    status.textContent = "Cannot load the search index. Reload the page.";
    return;
  }
  const results = index.search(input.value).slice(0, MAX_RESULTS);
  list.replaceChildren(...results.map(renderResult));
  list.parentElement.scrollTop = 0;
  status.textContent = `${results.length || "No"} ${results.length === 1 ? "result" : "results"}`;
}

input.addEventListener("focus", showResults);
input.addEventListener("input", showResults);
// A link to the current page loads nothing, so the results would keep covering its section.
list.addEventListener("click", () => document.activeElement.blur());

box.addEventListener("keydown", (event) => {
  const stops = [input, ...list.querySelectorAll("a")];
  const position = stops.indexOf(event.target);
  if (event.key === "ArrowDown") stops[position + 1]?.focus();
  else if (event.key === "ArrowUp") stops[position - 1]?.focus();
  else if (event.key === "Escape") event.target.blur();
  else if (event.key === "Enter" && position === 0 && !event.isComposing) stops[1]?.click();
  else return;
  event.preventDefault();
});

document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target === input) return;
  event.preventDefault();
  input.select();
  input.focus();
});
