// What the cluster has, with or without traffic: hosts, networks, services and rules.

import { byId, classes, html, prose, span, table, tableRow, update } from "./dom.js";
import { matcher, nothingMatches } from "./filter.js";
import { compareNames, counted, duration, firstFew, nameWithHost, shortName, subjectText } from "./format.js";
import { leftOut, publishedText, readiness, ruleText } from "./lists.js";
import { groupBy } from "./model.js";
import { networkLabel } from "./networks.js";
import { href } from "./view.js";

/** @import { Host, HostStatus, Service, State } from "./api.d.ts" */
/** @import { Child, Column } from "./dom.js" */
/** @import { Member, Model } from "./model.js" */
/** @import { View } from "./view.js" */

/** The filter searches `texts`. `cells` is called only for the rows that are shown.
 * @typedef {{ key: string, texts: string[], cells: () => Child[] }} Entry */
/** `ifEmpty` is shown in place of no entries.
 * @typedef {{ title: string, noun: string, columns: Column[], entries: Entry[], ifEmpty: string }} List */

const LIMITS = { rows: 100, backends: 8 };

/** @param {Host} host */
function stateCell({ state, away, drained }) {
  const name = typeof state === "string" ? state : Object.keys(state)[0];
  const since = typeof state !== "string" && state.down ? ` ${duration(state.down.seconds)}` : "";
  if (away) return span("state quiet", `away${since}`);
  if (name !== "up") return span("state bad", name + since);
  return drained ? span("state warn", "drained") : span("state good", "up");
}

/** The way, round trip and loss of this host's frames. Hosts without a common network are not probed.
 * @param {Host} host */
function pathCells({ this: isHere, state, path, data, loss }) {
  const unknown = () => span("quiet", "–");
  if (isHere) return [span("quiet", "this host"), unknown(), unknown()];
  if (!data || state !== "up") return [unknown(), unknown(), unknown()];
  if (typeof data.silent === "number") return [span("bad", "blocked"), unknown(), unknown()];

  const way = path?.relay ? `via ${path.relay}` : "direct";
  return [
    data.arrives ? way : span("bad", "one-way"),
    data.round_trip ? `${(data.round_trip / 1000).toFixed(1)} ms` : unknown(),
    span(classes(loss?.lasting && "bad"), `${loss?.percent ?? 0}%`),
  ];
}

/** What becomes of the frames of unencrypted networks on the way to a host.
 * @param {Host} host */
function framesCell({ protection }) {
  if (!protection) return span("quiet", "–");
  return html("span", { title: protection.explanation }, protection.encrypted ? "encrypted" : "plain");
}

/** A host that did not answer has the problems that the others report about it.
 * @param {HostStatus | undefined} status */
function problemsCell(status) {
  if (status?.problems) return span("bad", status.problems);
  return span("quiet", status?.checked ? 0 : "not checked");
}

/** @param {State} state @param {Model} model @param {View} view @returns {List} */
function hostList({ nodes, status }, model, view) {
  /** @param {Host} host */
  const cells = host => {
    const own = status.hosts.find(it => it.id === host.id);
    const hasNamesake = nodes.some(it => it !== host && it.name === host.name);
    return [
      html("a", { href: href(view, { filter: host.name }) }, own?.label ?? host.name),
      stateCell(host),
      host.behind_nat ? "behind NAT" : host.vtep,
      framesCell(host),
      ...pathCells(host),
      host.version,
      // Containers have only their host's name.
      hasNamesake ? host.endpoints : model.containers.filter(it => it.host === host.name).length,
      problemsCell(own),
    ];
  };
  const sorted = nodes.toSorted(
    (a, b) => Number(a.state === "up") - Number(b.state === "up") || compareNames(a.name, b.name),
  );
  return {
    title: "Hosts",
    noun: "host",
    columns: [
      ["Name", "first"],
      ["State", ""],
      ["Address", "extra"],
      ["Frames", "word extra"],
      ["Path", "word"],
      ["Round trip", "number"],
      ["Loss", "number extra"],
      ["Version", "number extra"],
      ["Containers", "number extra"],
      ["Problems", "number"],
    ],
    entries: sorted.map(host => ({ key: host.id, texts: [host.name, host.vtep], cells: () => cells(host) })),
    ifEmpty: "",
  };
}

/** @param {State} state @param {Model} model @param {View} view @returns {List} */
function networkList({ networks }, model, view) {
  const details = new Map(networks.map(it => [it.Name, it]));
  const entries = model.networks.map(network => {
    const { IPAM, Internal } = details.get(network.name) ?? {};
    const subnets = IPAM?.Config.map(it => it.Subnet) ?? [];
    const traits = [network.isEncrypted && "encrypted", Internal && "internal"].filter(Boolean).join(", ");
    const cells = () => [
      html("a", { href: href(view, { filter: network.name }) }, networkLabel(network)),
      span("", firstFew(subnets), traits && html("p", { class: "detail quiet" }, traits)),
      model.containers.filter(it => it.networks.includes(network)).length,
    ];
    return { key: network.name, texts: [network.name, traits, ...subnets], cells };
  });
  return {
    title: "Networks",
    noun: "network",
    columns: [
      ["Name", "first"],
      ["Subnets", ""],
      ["Containers", "number extra"],
    ],
    entries,
    ifEmpty: "No networks yet. Create one with `vxmesh network create`.",
  };
}

/** Those that take no traffic come first, and the first of them says why.
 * @param {Service} service @param {Map<string, Member>} containers by their endpoints' ids @param {View} view */
function backendsCell({ backends }, containers, view) {
  const sorted = backends.toSorted(
    (a, b) => Number(!a.reason) - Number(!b.reason) || compareNames(nameWithHost(a.name), nameWithHost(b.name)),
  );
  // A container is a backend on each of the service's networks.
  const distinct = groupBy(sorted, it => [nameWithHost(it.name), it.node]).map(([first]) => first);
  const chips = distinct.slice(0, LIMITS.backends).map(({ id, name, node, state, reason }) => {
    const container = containers.get(id)?.handle;
    const attributes = {
      class: classes("chip", reason && "bad"),
      title: `on ${node}`,
      href: container && href(view, { container }),
    };
    return html("a", attributes, nameWithHost(name), reason && `: ${state === "ready" ? "no traffic" : state}`);
  });
  const rest = distinct.length - chips.length;
  return html(
    "div",
    {},
    span("chips", ...chips, rest > 0 && span("detail quiet", `and ${rest} more`)),
    sorted[0]?.reason && html("p", { class: "detail bad" }, prose(sorted[0].reason)),
  );
}

/** @param {State} state @param {Model} model @param {View} view @returns {List} */
function serviceList({ services }, model, view) {
  const containers = new Map(model.containers.flatMap(it => it.endpoints.map(({ id }) => [id, it])));
  const isWell = (/** @type {Service} */ it) => Number(it.ready > 0 && it.ready === it.backends.length);
  const sorted = services.toSorted((a, b) => isWell(a) - isWell(b) || compareNames(a.name, b.name));
  const entries = sorted.map(service => {
    const { name, networks, published, backends } = service;
    const vips = networks.flatMap(it => it.vips);
    const ports = published.map(publishedText);
    return {
      key: name,
      texts: [
        name,
        ...vips,
        ...ports,
        ...networks.map(it => it.name),
        ...backends.flatMap(it => [shortName(it.name), it.node]),
      ],
      cells: () => [
        html("a", { href: href(view, { filter: name }) }, name),
        firstFew(vips),
        firstFew(ports),
        readiness(service),
        backendsCell(service, containers, view),
      ],
    };
  });
  return {
    title: "Services",
    noun: "service",
    columns: [
      ["Name", "first"],
      ["Virtual IP", "extra"],
      ["Published", "extra"],
      ["State", ""],
      ["Backends", ""],
    ],
    entries,
    ifEmpty: "No services yet. Use `vxmesh service create` to give several containers one name and address.",
  };
}

/** @param {State} state @returns {List} */
function ruleList({ policy }) {
  const entries = policy.rules.map(rule => ({
    key: rule.id,
    texts: [rule.action, ...[subjectText(rule.subject), rule.target].flatMap(text => [text, ...text.split(":")])],
    cells: () => [subjectText(rule.subject), span("", ruleText(rule), rule.dry_run && span("detail warn", " dry run"))],
  }));
  return {
    title: "Rules",
    noun: "rule",
    columns: [
      ["Applies to", ""],
      ["Rule", ""],
    ],
    entries,
    ifEmpty: "No rules yet. Use `vxmesh policy allow` to limit what a container can reach.",
  };
}

/** @param {State} state @param {Model} model @param {View} view */
export function renderCluster(state, model, view) {
  const matches = matcher(model, view.filter);
  const lists = {
    "host-list": hostList,
    "network-list": networkList,
    "service-list": serviceList,
    "rule-list": ruleList,
  };
  for (const [id, list] of Object.entries(lists)) {
    const { title, noun, columns, entries, ifEmpty } = list(state, model, view);
    const shown = entries.filter(it => matches(it.texts));
    const rows = shown.slice(0, LIMITS.rows).map(it => tableRow(columns, { "data-key": it.key }, it.cells()));
    update(byId(id), [
      html("h2", {}, counted(title, shown.length, entries.length)),
      html("div", { class: "rows" }, table(columns, rows), leftOut(shown.length, LIMITS.rows, "p")),
      !entries.length && html("p", { class: "quiet" }, prose(ifEmpty)),
      entries.length > 0 && !shown.length && html("p", { class: "quiet" }, nothingMatches(entries.length, noun)),
    ]);
  }

  // Without containers there is nothing to draw, so the page says how to get some.
  const isEmpty = !model.links.length && state.nodes.every(it => !it.endpoints);
  const network = state.networks.find(it => !it.Name.startsWith("vxmesh-ingress"))?.Name;
  const commands = [
    !network && "vxmesh network create blue",
    "ip netns add web",
    `vxmesh attach ${network ?? "blue"} --netns web`,
  ];
  update(byId("first-commands"), [commands.filter(Boolean).join("\n")]);
  byId("welcome").hidden = !isEmpty;
  document.body.classList.toggle("empty", isEmpty);
}
