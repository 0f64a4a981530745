// The problems of all hosts, as `vxmesh status --cluster` has them, and notes on what the page lacks.

import { byId, html, prose, span, update } from "./dom.js";
import { duration, firstFew, plural } from "./format.js";
import { failedHosts } from "./model.js";

/** @import { Problem, State } from "./api.d.ts" */

const LIMITS = { problems: 50, notes: 10 };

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

/** @param {State} state */
export function renderProblems({ status, traffic }) {
  const problems = status.problems.toSorted((a, b) => b.hosts.length - a.hosts.length);
  const rest = problems.length - LIMITS.problems;
  byId("verdict").className = problems.length ? "bad" : "good";
  update(byId("verdict"), [problems.length ? plural(problems.length, "problem") : "no problems"]);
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
