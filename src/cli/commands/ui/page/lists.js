// The lists: the busiest relations, the refusals, and all workloads.

import { byId, html, prose, share, span, table, tableRow, update } from "./dom.js";
import { compareNames, counted, firstFew, nameWithHost, percent, plural, portText, size, withPorts } from "./format.js";
import { containersOf, groupBy, isRefused, relationText, sum } from "./model.js";
import { networkLabel } from "./networks.js";
import { href, toggleLink } from "./view.js";

/** @import { Call, Policy, Published, Service } from "./api.d.ts" */
/** @import { Child } from "./dom.js" */
/** @import { Member, Model, NamedLink, Network } from "./model.js" */
/** @import { View } from "./view.js" */

/** The most entries of each list. The filter finds the others. */
const LIMITS = { relations: 6, refusals: 50, workloads: 200, containers: 500 };

/** @param {NamedLink} link */
const workloadKeys = ({ from, to }) => [from.workload.key, to.workload.key];

/** @param {number} count @param {number} limit @param {string} tag */
export const leftOut = (count, limit, tag) =>
  count > limit && html(tag, { class: "quiet" }, `and ${count - limit} more; use the filter to find them`);

/** The view of one relation, with both groups open. @param {NamedLink} link @param {View} view */
function relationHref({ from, to }, view) {
  const ends = [from.workload, to.workload];
  return href(view, { filter: ends.map(it => it.name).join(" "), open: ends.map(it => it.group ?? "") });
}

/** @param {NamedLink[]} links @param {number} total the bytes of all links, also of those that are filtered out
 * @param {View} view */
export function renderBusiest(links, total, view) {
  const relations = groupBy(
    links.filter(it => it.bytes > 0),
    workloadKeys,
  )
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
          html("span", { class: "name", title: relationText(all) }, relationText(all)),
          span("number", size(bytes)),
          span("number percent quiet", percent(bytes, total)),
        ),
      ),
    );
  update(byId("links"), items.length ? items : [html("li", { class: "quiet" }, "No traffic in the last minute.")]);
}

/** Why a link or a flow has failed, or would have. @param {Call} call */
export function refusalCause({ reason, rule, rule_id, dry_run }) {
  const quoted = rule && html("code", { class: "rule" }, rule);
  if (dry_run) return html("p", { class: "detail warn" }, "dry run: would be refused", quoted);
  // With an id, `rule` is the text of a deny rule. Without one, it is a sentence that says more than `reason`.
  if (rule_id) return html("p", { class: "detail bad" }, "refused by the rule", quoted);
  return html("p", { class: "detail bad" }, prose(rule ?? reason ?? "refused"));
}

/** The arguments with which `explain` repeats a link's call. @param {NamedLink} named */
function questionOf({ link, from }) {
  const endpoint = from.member?.endpoints.find(it => it.id === link.source.id);
  // Rules by name, and DNS itself, are only tried by a name.
  const target = link.destination.kind === "outside" ? link.destination.name : link.destination_ip;
  if (!from.member || !endpoint || !target) return undefined;
  const isPlain = from.member.handle === endpoint.name && from.member.endpoints.length === 1;
  return {
    from: isPlain ? endpoint.name : endpoint.id.slice(0, 12),
    to: withPorts(target, link.destination_port ? [portText(link.protocol, link.destination_port)] : []),
  };
}

/** @param {NamedLink[]} links @param {View} view */
export function renderRefusals(links, view) {
  const failed = links.filter(({ link }) => isRefused(link) || link.dry_run);
  const keyOf = (/** @type {NamedLink} */ it) => [...workloadKeys(it), it.link.reason, it.link.rule, it.link.dry_run];
  const refusals = groupBy(failed, keyOf)
    .map(all => ({ all, text: relationText(all), times: sum(all, it => it.link.connections) }))
    .sort((a, b) => b.times - a.times || compareNames(a.text, b.text));
  const items = refusals.slice(0, LIMITS.refusals).map(({ all, text, times }) => {
    const question = all.map(questionOf).find(Boolean);
    const clients = all[0].from.workload.group
      ? firstFew(
          all.flatMap(it => (it.from.member ? nameWithHost(it.link.source.name) : [])),
          2,
        )
      : "";
    const count = [times > 0 && (times === 1 ? "once" : plural(times, "time")), clients && `by ${clients}`]
      .filter(Boolean)
      .join(" ");
    return html(
      "li",
      { "data-key": keyOf(all[0]).join("\n") },
      html(
        "div",
        { class: "row" },
        html("a", { href: relationHref(all[0], view) }, html("strong", {}, text)),
        question && html("a", { class: "button", href: href(view, question), "aria-label": `Explain ${text}` }, "Why?"),
      ),
      refusalCause(all[0].link),
      html("p", { class: "detail quiet" }, count),
    );
  });
  const none = !items.length && html("li", { class: "quiet" }, "Nothing was refused in the last minute.");
  update(byId("refused"), [...items, none, leftOut(refusals.length, LIMITS.refusals, "li")]);
  byId("refusals").classList.toggle(
    "alarm",
    failed.some(({ link }) => isRefused(link)),
  );
}

/** `8080 → 80`. @param {Published} port */
export const publishedText = ({ published, target, protocol }) => `${published} → ${portText(protocol, target)}`;

/** @param {Service} service */
export const readiness = ({ ready, backends }) =>
  span(
    ready && ready === backends.length ? "" : "bad",
    backends.length ? `${ready} of ${backends.length} ready` : "no backends",
  );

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
  const figures = [
    size(lastMinute(containers)),
    size(sum(endpoints, it => it.sent_bytes_per_second)),
    size(sum(endpoints, it => it.received_bytes_per_second)),
    sum(endpoints, it => it.connections),
    span(refused ? "bad" : "quiet", refused),
  ];
  return tableRow(COLUMNS, { class: kind, "data-key": key }, [...cells, ...figures]);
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
    const fault = it.workload.service?.backends.find(({ id, reason }) => reason && it.endpoints.some(e => e.id === id));
    const name = html("a", { href: href(view, { container: it.handle }) }, it.name);
    return workloadRow(
      kind,
      it.key,
      [name, it.host, networksCell(it.networks), fault && span("bad", prose(fault.reason ?? ""))],
      [it],
    );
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
    leftOut(workloads.length, LIMITS.workloads, "p"),
  ]);
}
