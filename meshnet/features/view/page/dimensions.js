// The dimensions by which endpoints are grouped and filtered: six fixed ones, and "label:KEY" for each label.

const LABEL = "label:";
// The labels that runtimes, orchestrators and image builders add. The useful ones have fixed dimensions.
const GENERATED_LABEL = /^(com\.docker|io\.(podman|buildah|kubernetes)|org\.opencontainers|meshnet)\.|-hash$/;

const qualifyWorkload = ({ namespace, workload }) => (workload && namespace ? `${namespace}/${workload}` : workload);

const FIXED = new Map([
  ["host", { title: "Host", getValue: (endpoint) => endpoint.hostItem?.name }],
  ["service", { title: "Service", getValue: (endpoint) => endpoint.service }],
  ["image", { title: "Image", getValue: (endpoint) => endpoint.image }],
  ["project", { title: "Project", getValue: (endpoint) => endpoint.project }],
  ["namespace", { title: "Namespace", getValue: (endpoint) => endpoint.namespace }],
  ["workload", { title: "Workload", getValue: qualifyWorkload }],
]);

export const FIXED_DIMENSIONS = [...FIXED.keys()];

export const labelDimension = (key) => LABEL + key;

/** Return the key of a label's dimension, or null for a fixed dimension. */
export const getLabelKey = (by) => (by.startsWith(LABEL) ? by.slice(LABEL.length) : null);

export const isDimension = (by) => FIXED.has(by) || Boolean(getLabelKey(by));

export const getTitle = (by) => FIXED.get(by)?.title ?? getLabelKey(by);

/** Return the dimension's name for use within a sentence. */
export const getNoun = (by) => getLabelKey(by) ?? by;

/** Return an item's own label. A key such as "constructor" must not match an inherited property. */
export const getLabel = (item, key) => (item && Object.hasOwn(item.labels, key) ? item.labels[key] : undefined);

/** Return an endpoint's value in a dimension, or "". An endpoint inherits the labels of its host. */
export function getValue(endpoint, by) {
  if (FIXED.has(by)) return FIXED.get(by).getValue(endpoint) ?? "";
  const key = getLabelKey(by);
  return getLabel(endpoint, key) ?? getLabel(endpoint.hostItem, key) ?? "";
}

/** Return the dimensions in which the mesh has a value, plus those in `required`. Labels come last. */
export function listDimensions(mesh, required) {
  const endpoints = [...mesh.endpoints.values()];
  const isOffered = (by) => by === "host" || required.includes(by) || endpoints.some((each) => getValue(each, by));
  const values = new Map(required.map((by) => [getLabelKey(by), new Set()]));
  for (const { labels } of [...endpoints, ...mesh.hosts.values()]) {
    for (const key in labels) values.set(key, (values.get(key) ?? new Set()).add(labels[key]));
  }
  // The user's own labels come first, and among them those whose values tell endpoints apart.
  const rank = (key) => 2 * GENERATED_LABEL.test(key) + (values.get(key).size < 2);
  const keys = [...values.keys()].filter(Boolean).sort().sort((one, other) => rank(one) - rank(other));
  return [...FIXED_DIMENSIONS.filter(isOffered), ...keys.map(labelDimension)];
}
