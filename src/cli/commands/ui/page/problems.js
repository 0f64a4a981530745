// The problems of all hosts, as `vxmesh status --cluster` has them, and notes on what the page lacks.

import { byId, html, prose, span, update } from "./dom.js";
import { duration, firstFew, plural, readyText } from "./format.js";
import { containerBehind, failedHosts, failingBackends, isDegraded } from "./model.js";
import { href } from "./view.js";

/** @import { Problem, State } from "./api.d.ts" */
/** @import { Model, Workload } from "./model.js" */
/** @import { View } from "./view.js" */

const LIMITS = { problems: 50, notes: 10, degraded: 2 };

/** @param {string} text */
const capitalized = text => text.charAt(0).toUpperCase() + text.slice(1);

/** @param {string} label @param {string} text */
const labelled = (label, text) => html("p", {}, span("quiet", prose(`${capitalized(label)}: `)), prose(text));

/** @param {Problem} problem */
function problemItem({ what, summary, effect, cause, remedies, hosts, seconds }) {
  const origin = `reported by ${firstFew(hosts, 5)}${seconds ? `, for ${duration(seconds)}` : ""}`;
  return html(
    "li",
    {},
    html("div", { class: "title" }, html("strong", {}, prose(summary ?? what)), span("detail quiet", origin)),
    effect && html("p", {}, prose(`${capitalized(effect)}.`)),
    cause && labelled("cause", cause),
    ...(remedies ?? []).map(({ when, action }) => labelled(when ?? "to do", action)),
  );
}

/** Leads to the panel of a failing backend. @param {Workload} workload @param {View} view */
function degradedLink(workload, view) {
  const { name, service } = workload;
  const container = containerBehind(workload, failingBackends(service)[0])?.handle ?? "";
  const target = href(view, { filter: "", open: [name], container });
  return service && html("a", { class: "pill warn", href: target }, `${name}: ${readyText(service)}`);
}

/** The header is green only if there is no problem and no backend has failed.
 * @param {number} problems @param {Model} model @param {View} view */
function renderVerdict(problems, model, view) {
  const degraded = model.workloads.filter(it => isDegraded(it.service));
  const rest = degraded.length - LIMITS.degraded;
  update(byId("verdict"), [
    problems > 0 && span("pill bad", plural(problems, "problem")),
    ...degraded.slice(0, LIMITS.degraded).map(it => degradedLink(it, view)),
    rest > 0 && span("pill warn", `and ${rest} more`),
    !problems && !degraded.length && span("pill good", "no problems"),
  ]);
}

/** @param {State} state @param {Model} model @param {View} view */
export function renderProblems({ status, traffic }, model, view) {
  const problems = status.problems.toSorted((a, b) => b.hosts.length - a.hosts.length);
  const rest = problems.length - LIMITS.problems;
  renderVerdict(problems.length, model, view);
  byId("problems").hidden = !problems.length;
  update(byId("problem-list"), [
    ...problems.slice(0, LIMITS.problems).map(problemItem),
    rest > 0 && html("li", {}, prose(`and ${rest} more in \`vxmesh status --cluster\``)),
  ]);

  const notes = [
    ...status.notes,
    ...failedHosts(traffic).map(it => `traffic on ${it.node_name} is not shown: ${it.reason}`),
    ...(traffic.warnings ?? []),
  ];
  byId("notes").hidden = !notes.length;
  update(byId("notes"), [
    ...notes.slice(0, LIMITS.notes).map(note => labelled("note", note)),
    notes.length > LIMITS.notes && html("p", { class: "quiet" }, `and ${notes.length - LIMITS.notes} more`),
  ]);
}
