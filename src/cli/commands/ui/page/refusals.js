// The list of refused connections, each with its cause and a button that explains it.

import { byId, html, prose, span, update, withBreaks } from "./dom.js";
import { nothingMatches } from "./filter.js";
import { compareNames, counted, duration, firstFew, nameWithHost, plural, portText, withPorts } from "./format.js";
import { leftOut, relationHref } from "./lists.js";
import { groupBy, hasFailed, isRefused, relationText, sum, workloadKeys } from "./model.js";

/** @import { Call, Link, Party } from "./api.d.ts" */
/** @import { End, Model, NamedLink } from "./model.js" */
/** @import { View } from "./view.js" */

/** The links between two workloads that have failed for one cause. @typedef {[NamedLink, ...NamedLink[]]} Refusal */

const MAX_REFUSALS = 50;

/** Why a link or a flow has failed, or would have. @param {Call} call */
export function refusalCause({ reason, rule, rule_id, dry_run }) {
  const quoted = rule && html("code", { class: "rule" }, rule);
  if (dry_run) return html("p", { class: "detail warn" }, "dry run: would be refused", quoted);
  // With an id, `rule` is the text of a deny rule. Without one, it is a sentence that says more than `reason`.
  if (rule_id) return html("p", { class: "detail bad" }, "refused by the rule", quoted);
  return html("p", { class: "detail bad" }, prose(rule ?? reason ?? "refused"));
}

/** What selects the endpoint at one end of a link, if it is still attached. @param {End} end @param {Party} party */
function endpointReference({ member }, party) {
  const endpoint = member?.endpoints.find(it => it.id === party.id);
  if (!member || !endpoint) return undefined;
  const isPlain = member.handle === endpoint.name && member.endpoints.length === 1;
  return isPlain ? endpoint.name : endpoint.id.slice(0, 12);
}

/** `db:5432`, `db:53/udp` or `db/icmp`. @param {string} server @param {Link} link */
function destinationText(server, { protocol, destination_port }) {
  if (protocol?.startsWith("ICMP")) return `${server}/icmp`;
  return withPorts(server, destination_port ? [portText(protocol, destination_port)] : []);
}

/** The arguments with which `explain` repeats a link's call. @param {NamedLink} named */
function questionOf({ link, from, to }) {
  const { source, destination } = link;
  let client = endpointReference(from, source);
  // Rules by name, and DNS itself, are only tried by a name.
  let server = destination.kind === "outside" ? destination.name : link.destination_ip;
  if (source.kind !== "container") {
    client = link.source_ip ?? (source.kind === "outside" ? source.name : undefined);
    server = endpointReference(to, destination);
  }
  return client && server ? { from: client, to: destinationText(server, link) } : undefined;
}

/** @param {NamedLink} named */
const keyOf = named => [...workloadKeys(named), named.link.reason, named.link.rule, named.link.dry_run];

/** @param {Model} model @returns {Refusal[]} */
const refusalsOf = model =>
  groupBy(
    model.links.filter(it => hasFailed(it.link)),
    keyOf,
  );

/** @param {Refusal} links */
const attemptsOf = links => sum(links, it => it.link.connections);

/** Infinity if the link's host is too old to tell. @param {NamedLink} named */
const secondsSince = ({ link }) => link.last_seen_seconds ?? Infinity;

/** `6 times by agent-1 and 5 more, last seen 12 s ago`. @param {Refusal} links */
function historyLine(links) {
  const times = attemptsOf(links);
  const clients = links.flatMap(it =>
    it.from.member && it.from.workload.group ? nameWithHost(it.link.source.name) : [],
  );
  const attempts = [
    times > 0 && (times === 1 ? "once" : plural(times, "time")),
    clients.length > 0 && `by ${firstFew(clients, 2)}`,
  ];

  const seconds = Math.min(...links.map(secondsSince));
  const lastSeen = seconds < Infinity && `last seen ${seconds ? `${duration(seconds)} ago` : "just now"}`;
  const count = attempts.filter(Boolean).join(" ");
  return html("p", { class: "detail quiet" }, count, count && lastSeen && ", ", lastSeen && span("word", lastSeen));
}

/** @param {Refusal} links @param {View} view */
function refusalItem(links, view) {
  const text = relationText(links);
  // The latest attempt is the one most likely to fail still.
  const question = links
    .toSorted((a, b) => secondsSince(a) - secondsSince(b))
    .map(questionOf)
    .find(Boolean);
  const button =
    question &&
    html(
      "button",
      { type: "button", "data-from": question.from, "data-to": question.to, "aria-label": `Why? Explain ${text}` },
      "Why?",
    );

  return withBreaks(
    html(
      "li",
      { "data-key": keyOf(links[0]).join("\n") },
      html(
        "div",
        { class: "row" },
        html("a", { href: relationHref(links[0], view) }, html("strong", {}, text)),
        button,
      ),
      refusalCause(links[0].link),
      historyLine(links),
    ),
  );
}

/** @param {Model} shown @param {Model} whole @param {View} view */
export function renderRefusals(shown, whole, view) {
  const refusals = refusalsOf(shown).sort(
    (a, b) => attemptsOf(b) - attemptsOf(a) || compareNames(relationText(a), relationText(b)),
  );
  const all = refusalsOf(whole).length;
  const none = all ? nothingMatches(all, "refusal") : "Nothing was refused in the last minute.";

  update(byId("refused-count"), [counted("Refused", refusals.length, all)]);
  update(byId("refused"), [
    ...refusals.slice(0, MAX_REFUSALS).map(links => refusalItem(links, view)),
    !refusals.length && html("li", { class: all ? "warn" : "quiet" }, none),
    leftOut(refusals.length, MAX_REFUSALS, "li"),
  ]);
  byId("refusals").classList.toggle(
    "alarm",
    shown.links.some(it => isRefused(it.link)),
  );
}
