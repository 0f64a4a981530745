// The lists: the busiest relations, and all workloads.

import { byId, html, prose, share, span, table, tableRow, update, withBreaks } from "./dom.js";
import { nothingMatches } from "./filter.js";
import { compareNames, counted, percent, plural, portText, readyText, size } from "./format.js";
import { backendOf, containersOf, groupBy, relationText, sum, workloadKeys } from "./model.js";
import { networkLabel } from "./networks.js";
import { href, toggleLink } from "./view.js";

/** @import { Policy, Published, Service } from "./api.d.ts" */
/** @import { Child } from "./dom.js" */
/** @import { Member, Model, NamedLink, Network } from "./model.js" */
/** @import { View } from "./view.js" */

/** The most entries of each list. The filter finds the others. */
const LIMITS = { relations: 6, workloads: 200, containers: 500 };

/** @param {number} count @param {number} limit @param {string} tag */
export const leftOut = (count, limit, tag) =>
  count > limit && html(tag, { class: "quiet" }, `and ${count - limit} more; use the filter to find them`);

/** The view of one relation, with both groups open. @param {NamedLink} link @param {View} view */
export function relationHref({ from, to }, view) {
  const ends = [from.workload, to.workload];
  return href(view, { filter: ends.map(it => it.name).join(" "), open: ends.map(it => it.group ?? "") });
}

/** @param {NamedLink[]} links */
const busyRelations = links =>
  groupBy(
    links.filter(it => it.bytes > 0),
    workloadKeys,
  );

/** @param {Model} shown @param {Model} whole @param {View} view */
export function renderBusiest(shown, whole, view) {
  const total = sum(whole.links, it => it.bytes);
  const relations = busyRelations(shown.links)
    .map(all => ({ all, bytes: sum(all, it => it.bytes) }))
    .sort((a, b) => b.bytes - a.bytes);
  const items = relations
    .slice(0, LIMITS.relations)
    .map(({ all, bytes }) =>
      html(
        "li",
        { "data-key": workloadKeys(all[0]).join("\n") },
        html(
          "a",
          { class: "row share", style: share(bytes, total), href: relationHref(all[0], view) },
          withBreaks(span("relation", relationText(all))),
          span("number", size(bytes)),
          span("number percent quiet", percent(bytes, total)),
        ),
      ),
    );
  const none = total ? `Nothing matches the filter, which hides ${size(total)}.` : "No traffic in the last minute.";
  update(byId("links"), items.length ? items : [html("li", { class: "quiet" }, none)]);
}

/** `8080 → 80`. @param {Published} port */
export const publishedText = ({ published, target, protocol }) => `${published} → ${portText(protocol, target)}`;

/** @param {Service} service */
export function readiness(service) {
  const { ready, backends } = service;
  if (!ready) return span("word bad", backends.length ? readyText(service) : "no backends");
  return span(ready < backends.length ? "word warn" : "word", readyText(service));
}

/** `deny ingress db:5432`. @param {Policy["rules"][0]} rule */
export const ruleText = ({ action, direction, target }) =>
  html(
    "code",
    {},
    span(action === "deny" ? "bad" : "good", action),
    direction === "ingress" ? " ingress " : " ",
    target,
  );

/** @param {Network[]} networks */
const networksCell = networks => span("networks", ...networks.map(networkLabel));

/** The titles of the table's columns, with the classes of their cells. */
const COLUMNS = [
  ["Name", ""],
  ["Runs on", "extra"],
  ["Networks", "extra"],
  ["Service", "extra"],
  ["Last minute", "number"],
  ["Sent/s", "number extra"],
  ["Received/s", "number extra"],
  ["Connections", "number extra"],
  ["Refused", "number"],
];

/** @param {Member[]} containers */
const lastMinute = containers =>
  sum(
    containers.flatMap(it => it.endpoints),
    it => it.last_minute_bytes,
  );

/** @param {string} kind @param {string} key @param {Child[]} cells the first four @param {Member[]} containers */
function workloadRow(kind, key, cells, containers) {
  const endpoints = containers.flatMap(it => it.endpoints);
  const refused = sum(endpoints, it => it.refused);
  const isUnknown = containers.length > 0 && containers.every(it => it.isUnreported);
  const figures = [
    size(lastMinute(containers)),
    size(sum(endpoints, it => it.sent_bytes_per_second)),
    size(sum(endpoints, it => it.received_bytes_per_second)),
    sum(endpoints, it => it.connections),
    span(refused ? "bad" : "quiet", refused),
  ];
  const known = isUnknown ? figures.map(() => span("quiet", "–")) : figures;
  return tableRow(COLUMNS, { class: kind, "data-key": key }, [...cells, ...known]);
}

/** @param {Model} shown @param {Model} whole @param {View} view */
export function renderWorkloads(shown, whole, view) {
  const wanted = new Set(shown.containers);
  const isListed = (/** @type {Model["workloads"][0]} */ it) => it.service || containersOf(it).length > 0;
  const workloads = shown.workloads
    .filter(isListed)
    .map(workload => ({ workload, containers: containersOf(workload).filter(it => wanted.has(it)) }))
    .map(it => ({ ...it, bytes: lastMinute(it.containers) }))
    .sort((a, b) => b.bytes - a.bytes || compareNames(a.workload.name, b.workload.name));
  /** @param {string} kind @param {Member} it */
  const containerRow = (kind, it) => {
    const fault = backendOf(it)?.reason;
    const host = span("", it.host, it.isUnreported && html("p", { class: "detail warn" }, "does not answer"));
    const name = html("a", { href: href(view, { container: it.handle }) }, it.name);
    return workloadRow(kind, it.key, [name, host, networksCell(it.networks), fault && span("bad", prose(fault))], [it]);
  };
  const rows = workloads
    .slice(0, LIMITS.workloads)
    .flatMap(({ workload: { key, name, group, service, networks }, containers }) => {
      if (!group) return containers.map(it => containerRow("workload single", it));
      const hosts = new Set(containers.map(it => it.host));
      const cells = [
        html("a", toggleLink(view, group), span("toggle", name)),
        hosts.size
          ? `${plural(containers.length, "container")} on ${hosts.size > 1 ? `${hosts.size} hosts` : [...hosts]}`
          : "",
        networksCell(networks),
        service && readiness(service),
      ];
      const members = view.open.includes(group) ? containers.sort((a, b) => compareNames(a.name, b.name)) : [];
      return [
        workloadRow("workload", key, cells, containers),
        ...members.slice(0, LIMITS.containers).map(it => containerRow("replica", it)),
      ];
    });
  const all = whole.workloads.filter(isListed).length;
  update(byId("count"), [counted("Workloads", workloads.length, all)]);
  update(byId("workloads"), [
    table(COLUMNS, rows),
    !all && html("p", { class: "quiet" }, "No containers are attached."),
    all > 0 && !workloads.length && html("p", { class: "quiet" }, nothingMatches(all, "workload")),
    leftOut(workloads.length, LIMITS.workloads, "p"),
  ]);
}
