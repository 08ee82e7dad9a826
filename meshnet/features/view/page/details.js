// Renders the details of a host, endpoint, link, service or image, or of the traffic between two groups.

import { formatDuration, formatMs, formatRate, formatShortRate, formatState, pluralise } from "./format.js";
import { groupMesh } from "./groups.js";
import { NO_HOST, getGrouping, groupId, parseTrafficId, parseTroubleId } from "./ids.js";
import { button, html } from "./markup.js";
import { byRateDescending, isContainer } from "./mesh.js";
import { splitPodLabels } from "./pods.js";
import { formatLabels } from "./search.js";
import { bySeverity, icon } from "./severity.js";
import { formatCipher, formatKind, formatPort, onePerLine, propertyList, renderLoss, renderPath } from "./widgets.js";
import { numberColumn, sparkline, table, textColumn } from "./widgets.js";

const HOST_OMITTED = "The graph omits its host, and therefore its flows.";
const PEERS_OMITTED = "Its traffic with hosts that the graph omits appears only in the chart.";
const TRAFFIC = numberColumn("Traffic", (item) => formatShortRate(item.rate));

export class DetailsRenderer {
  /** `playbackTime` is null when live, `expanded` holds table titles, and `omittedEndpoint` comes from a search. */
  constructor({ mesh, series, playbackTime, expanded, omittedEndpoint }) {
    Object.assign(this, { mesh, series, playbackTime, expanded, omittedEndpoint });
  }

  /** Return {kind, name, body} for `id`, or null if it does not exist at the displayed time. */
  build(id) {
    const { mesh } = this;
    if (mesh.hosts.has(id)) return this.#renderHost(mesh.hosts.get(id));
    if (mesh.endpoints.has(id)) return this.#renderEndpoint(mesh.endpoints.get(id));
    if (mesh.links.has(id)) return this.#renderLink(mesh.links.get(id));
    if (this.omittedEndpoint?.id === id) return this.#renderEndpoint(this.omittedEndpoint);
    const trouble = mesh.troubles.get(parseTroubleId(id));
    if (trouble) return { kind: "Trouble", name: trouble.mark, body: "" };

    const model = groupMesh(mesh, { by: getGrouping(id) });
    if (model.groups.has(id)) return this.#renderGroup(model, model.groups.get(id));
    const ends = parseTrafficId(id);
    return ends?.every((end) => model.groups.has(end)) ? this.#renderTraffic(model, id, ends) : null;
  }

  #renderHost(host) {
    const { mesh } = this;
    const isOmitted = host.drawn === false;
    const listLabel = `List its ${pluralise(host.count, "container")}`;
    const body = [
      host.blind && this.#renderReason("Traffic is not sampled", host.blind),
      host.state === "up" && !(host.blind && host.rate === 0) && this.#sparkline(host),
      propertyList([
        ["State", this.#formatState(host)],
        ["Overlay", onePerLine(host.overlay)],
        ["Underlay", onePerLine(host.underlay)],
        ["Peer", html`<span title="${host.id}">${host.id.slice(0, 8)}…</span>`],
        ["Labels", formatLabels(host).join(", ")],
        ["Version", host.version],
      ]),
      isOmitted &&
        html`<p class="muted">The graph omits this host.
          ${host.count > 0 && button("listEndpoints", host.name, listLabel)}</p>`,
      this.#renderLinks(host),
      this.#renderMembers(
        host.endpoints,
        textColumn("Image", (endpoint) => endpoint.image),
      ),
    ];
    return { kind: host.id === mesh.self ? "Host, serving this page" : "Host", name: host.name, body };
  }

  #renderLinks(host) {
    const links = this.mesh.getLinks(host.id);
    links.sort((one, other) => bySeverity(one, other) || byRateDescending(one, other));
    const columns = [
      textColumn("To", (link) => this.#linkTo(link.id, this.mesh.name(link.a === host.id ? link.b : link.a))),
      textColumn("Path", (link) => renderPath(this.mesh, link)),
      numberColumn("RTT", (link) => formatMs(link.rtt_ms)),
      numberColumn("Loss", renderLoss),
      TRAFFIC,
    ];
    return [this.#table("Connections", links, columns), summariseEncryption(links)];
  }

  #renderEndpoint(endpoint) {
    const { mesh } = this;
    const group = (by) => {
      if (!endpoint[by]) return "";
      const id = groupId(by, endpoint[by]);
      return endpoint.isOmitted ? endpoint[by] : this.#linkTo(id);
    };
    const pod = splitPodLabels(endpoint);
    const outbound = mesh.traffic.filter((flow) => flow.from === endpoint.id);
    const inbound = mesh.traffic.filter((flow) => flow.to === endpoint.id);
    const body = [
      endpoint.hostItem?.blind && this.#renderReason("Its host does not sample traffic", endpoint.hostItem.blind),
      this.#sparkline(endpoint),
      propertyList([
        ["Address", onePerLine(endpoint.addresses)],
        ["Host", mesh.hosts.has(endpoint.host) && this.#linkTo(endpoint.host)],
        ["Namespace", pod.namespace],
        ["Workload", pod.workload],
        ["Service", group("service")],
        ["Image", group("image")],
        ["Labels", formatLabels(pod).join(", ")],
        ["Uptime", isContainer(endpoint) && endpoint.since > 0 && formatDuration(mesh.at - endpoint.since)],
      ]),
      mesh.omitted.hosts > 0 && html`<p class="muted">${endpoint.isOmitted ? HOST_OMITTED : PEERS_OMITTED}</p>`,
      this.#renderPeers("Outbound", outbound, "to"),
      this.#renderPeers("Inbound", inbound, "from"),
    ];
    return { kind: pod.namespace ? "Pod" : formatKind(endpoint), name: endpoint.name, body };
  }

  #renderPeers(title, flows, end) {
    const getLink = (flow) => this.mesh.linkBetween(flow.client.host, flow.server.host);
    const path = (flow) => {
      if (getLink(flow)) return renderPath(this.mesh, getLink(flow));
      return flow.client.hostItem && flow.client.hostItem === flow.server.hostItem ? "same host" : "–";
    };
    return this.#table(title, flows, [
      textColumn("Name", (flow) => this.#renderWithPort(flow[end], flow)),
      textColumn("Path", path),
      numberColumn("RTT", (flow) => formatMs(getLink(flow)?.rtt_ms)),
      TRAFFIC,
    ]);
  }

  #renderLink(link) {
    const { mesh } = this;
    const flows = mesh.traffic.filter((flow) => mesh.linkBetween(flow.client.host, flow.server.host) === link);
    const body = [
      link.reason && this.#renderReason(getReasonHeading(link), link.reason),
      propertyList([
        ["State", this.#formatState(link)],
        ["Path", [renderPath(mesh, link), link.path === "fastpath" && " (kernel offload)"]],
        ["Cipher", formatCipher(link)],
        ["RTT", formatMs(link.rtt_ms)],
        ["Loss", renderLoss(link)],
        ["MTU", link.mtu],
        ["Traffic", formatRate(link.rate)],
        ["Hosts", [this.#linkTo(link.a), ", ", this.#linkTo(link.b)]],
      ]),
      this.#flowTable(flows),
    ];
    return { kind: "Connection", name: mesh.name(link.id), body };
  }

  #renderGroup({ by, edges }, group) {
    const kind = { host: "Unknown host", service: "Service", image: "Image" }[by];
    const edgeTable = (title, near, far) => {
      const own = edges.filter((edge) => edge[near] === group.id);
      return this.#table(title, own, [
        textColumn(kind, (edge) => this.#linkTo(edge[far])),
        numberColumn("Traffic", (edge) => this.#linkTo(edge.id, formatShortRate(edge.rate))),
      ]);
    };
    const host = textColumn("Host", (endpoint) => endpoint.hostItem && this.#linkTo(endpoint.host));
    const body = [
      group.id !== NO_HOST && [this.#sparkline(group), edgeTable("Outbound", "a", "b"), edgeTable("Inbound", "b", "a")],
      this.#renderMembers(group.endpoints, host),
    ];
    return { kind, name: this.mesh.name(group.id), body };
  }

  #renderTraffic({ by, edges }, id, ends) {
    const flows = edges.find((edge) => edge.id === id)?.flows ?? [];
    const name = ends.map((end) => this.mesh.name(end)).join(by === "host" ? " – " : " → ");
    return { kind: "Traffic", name, body: this.#flowTable(flows) || html`<p class="muted">No traffic.</p>` };
  }

  #flowTable(flows) {
    return this.#table("Traffic", flows, [
      textColumn("From", (flow) => this.#linkTo(flow.from)),
      textColumn("To", (flow) => this.#renderWithPort(flow.to, flow)),
      TRAFFIC,
    ]);
  }

  #renderMembers(endpoints, column) {
    const sorted = [...endpoints].sort(byRateDescending);
    const name = textColumn("Name", (endpoint) => [icon(endpoint.level, 11), " ", this.#linkTo(endpoint.id)]);
    const addresses = sorted.filter((endpoint) => !isContainer(endpoint));
    return [
      this.#table("Containers", sorted.filter(isContainer), [name, column, TRAFFIC]),
      this.#table("Other addresses", addresses, [name, TRAFFIC]),
    ];
  }

  #table(title, items, columns) {
    return table(title, items, columns, this.expanded);
  }

  #sparkline({ id, rate }) {
    return sparkline(rate, this.series.get(id), this.playbackTime);
  }

  #formatState({ state, since }) {
    return since > 0 ? `${formatState(state)} for ${formatDuration(this.mesh.at - since)}` : formatState(state);
  }

  #renderReason(heading, reason) {
    return html`<p class="reason"><b>${heading}</b> ${reason}</p>`;
  }

  #linkTo(id, text = this.mesh.name(id)) {
    return button("goTo", id, text);
  }

  #renderWithPort(id, flow) {
    return html`${this.#linkTo(id)}<small>${formatPort(flow)}</small>`;
  }
}

function getReasonHeading(link) {
  if (link.path === "relay") return "Reason for relaying";
  if (link.state !== "established") return "Reason for failure";
  return link.cause === "probe_loss" ? "Packet loss" : "Reason";
}

function summariseEncryption(links) {
  const established = links.filter((link) => link.state === "established");
  const encrypted = established.filter((link) => link.encrypted);
  if (established.length === 0) return "";
  if (encrypted.length === 0) return html`<p class="muted">None is encrypted.</p>`;
  const ciphers = [...new Set(encrypted.map((link) => link.cipher).filter(Boolean))].join(" or ");
  const which = encrypted.length === established.length ? "All" : `${encrypted.length} of ${established.length}`;
  return html`<p class="muted">${which} encrypted${ciphers && ` with ${ciphers}`}.</p>`;
}
