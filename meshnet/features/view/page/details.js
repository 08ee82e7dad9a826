// Selects the kind of details for an id.

import { describeEndpoint } from "./endpointdetails.js";
import { describeFailedAttempt, describeTarget } from "./failuredetails.js";
import { describeGroup, describeTraffic } from "./groupdetails.js";
import { groupMesh } from "./groups.js";
import { describeHost, describeLink } from "./hostdetails.js";
import { getGrouping, groupId, parseGhostId, parseTrafficId, parseTroubleId } from "./ids.js";

/**
 * Return {kind, name, body, related?} for `id`, or null if it does not exist at the displayed time. The panel also
 * shows the troubles of the ids in `related`. Details describe the whole item, whatever the filter is.
 *
 * `context` is {mesh, series, playbackTime, expanded, omittedEndpoint}: `playbackTime` is null when live, `expanded`
 * holds table titles, and `omittedEndpoint` comes from a search.
 */
export function describe(context, id) {
  const { mesh, omittedEndpoint } = context;
  if (mesh.hosts.has(id)) return describeHost(context, mesh.hosts.get(id));
  if (mesh.endpoints.has(id)) return describeEndpoint(context, mesh.endpoints.get(id));
  if (mesh.links.has(id)) return describeLink(context, mesh.links.get(id));
  if (mesh.failures.has(id)) return describeFailedAttempt(context, mesh.failures.get(id));
  if (omittedEndpoint?.id === id) return describeEndpoint(context, omittedEndpoint);
  if (parseGhostId(id) !== null) return describeTarget(context, parseGhostId(id));
  const trouble = mesh.troubles.get(parseTroubleId(id));
  if (trouble) return { kind: "Trouble", name: trouble.mark, body: "" };

  const service = mesh.services.get(id);
  const key = service ? groupId("service", service.group) : id;
  const model = groupMesh(mesh, { by: getGrouping(key) });
  if (model.groups.has(key)) return describeGroup(context, model, model.groups.get(key), service);
  const ends = parseTrafficId(id);
  return ends?.every((end) => model.groups.has(end)) ? describeTraffic(context, model, id, ends) : null;
}
