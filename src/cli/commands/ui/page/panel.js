// A container's panel: its addresses, ports, rules and latest flows.

import { ask, messageOf } from "./daemon.js";
import { byId, html, prose, span, update, withBreaks } from "./dom.js";
import { firstFew, nameWithHost, plural, portText, readyText, size, subjectText, withPorts } from "./format.js";
import { publishedText, ruleText } from "./lists.js";
import {
  backendOf,
  bytesOf,
  containerBehind,
  failedHosts,
  failingBackends,
  groupBy,
  hasFailed,
  isRefused,
  sum,
} from "./model.js";
import { networkMark, networkText } from "./networks.js";
import { refusalCause } from "./refusals.js";
import { href } from "./view.js";

/** @import { Endpoint, Flow, Flows, Policy } from "./api.d.ts" */
/** @import { Child } from "./dom.js" */
/** @import { Member, Model, NamedLink } from "./model.js" */
/** @import { View } from "./view.js" */

/** An answer for each endpoint of the container, or why there is none. @template T @typedef {T[] | string} Answers */

const MAX_FLOWS = 12;
const MAX_RULES = 100;
const MAX_FAILING_BACKENDS = 3;

/** By the container's key. Only the latest is kept, but an answer for an earlier one may still arrive.
 * @type {Map<string, { endpoints: Answers<Endpoint>, policies: Answers<Policy>, flows: Answers<Flows> }>} */
const details = new Map();

/** Asks for what the state of the cluster does not tell about a container. @param {Member} container */
export async function loadPanel({ key, endpoints: own, isUnreported }) {
  if (isUnreported) return;

  const askEach = (/** @type {string} */ route) =>
    Promise.all(own.map(({ id }) => ask(route, { id, last: String(MAX_FLOWS) }))).catch(messageOf);
  const [endpoints, policies, flows] = await Promise.all(["endpoint", "rules", "flows"].map(askEach));
  details.set(key, { endpoints, policies, flows });
}

/** @template T @param {Answers<T> | undefined} answers @param {(answers: T[]) => Child[]} draw */
function whenAnswered(answers, draw) {
  if (Array.isArray(answers)) return draw(answers);
  return [html("p", { class: answers ? "bad" : "quiet" }, prose(answers ?? "Loading…"))];
}

/** A list of terms, without those that have no value. @param {[string, Child[]][]} terms */
function definitions(terms) {
  const known = terms.filter(([, values]) => values.some(Boolean));
  return html(
    "dl",
    {},
    ...known.flatMap(([term, values]) => [
      html("dt", {}, term),
      html("dd", {}, ...values.filter(Boolean).map(value => html("p", {}, value))),
    ]),
  );
}

/** @param {string} ip @param {string | undefined} network */
const addressOn = (ip, network) => span("", ip, span("quiet", ` on ${network}`));

/** @param {Member} container @returns {[string, Child[]]} */
const networksTerm = ({ networks }) => [
  "Networks",
  networks.map(it => span("network", networkMark(it), networkText(it))),
];

/** @param {Member} container @param {Endpoint[]} endpoints @param {NamedLink[]} links */
function facts(container, endpoints, links) {
  const { service } = container.workload;
  const called = links.filter(it => it.to.member === container && !isRefused(it.link) && it.link.destination_port);
  const total = (/** @type {"last_minute_bytes" | "connections"} */ field) => sum(container.endpoints, it => it[field]);
  const addresses = endpoints.flatMap(it => it.addresses.map(ip => addressOn(ip, it.network)));
  const ports = [
    ...endpoints.flatMap(it => it.published ?? []).map(port => `published ${publishedText(port)}`),
    ...(service?.published ?? []).map(port =>
      span("", `published ${publishedText(port)}`, span("quiet", " by its service")),
    ),
    called.length > 0 &&
      span(
        "",
        firstFew(
          called.map(it => it.port),
          8,
        ),
        span("quiet", " used in the last minute"),
      ),
  ].filter(Boolean);
  const backend = backendOf(container);
  return [
    definitions([
      networksTerm(container),
      ["Addresses", addresses],
      [
        "Aliases",
        [
          firstFew(
            endpoints.flatMap(it => it.aliases),
            8,
          ),
        ],
      ],
      ["Backend", [backend && span(backend.reason ? "bad" : "good", prose(backend.reason ?? "ready"))]],
      ["Ports", ports.length ? ports : [span("quiet", "none published or recently used")]],
      [
        "Traffic",
        [`${size(total("last_minute_bytes"))} in the last minute`, plural(total("connections"), "open connection")],
      ],
    ]),
    ...endpoints.flatMap(it => it.warnings ?? []).map(warning => html("p", { class: "warn" }, prose(warning))),
  ];
}

/** What to look at if backends of the container's service have failed. @param {Member} container @param {View} view */
function serviceFaults({ workload }, view) {
  const { service } = workload;
  // A container is a backend on each of the service's networks.
  const failing = groupBy(failingBackends(service), it => [containerBehind(workload, it)?.key ?? it.id]);
  if (!service || !failing.length) return undefined;

  const items = failing.slice(0, MAX_FAILING_BACKENDS).map(([backend]) => {
    const container = containerBehind(workload, backend);
    const link = { class: "link", href: container && href(view, { container: container.handle }) };
    const name = html("a", link, container?.name ?? backend.name);
    return html("li", {}, name, ` on ${backend.node}: `, prose(backend.reason ?? backend.state));
  });
  const isUnhealthy = failing.some(([backend]) => backend.state === "unhealthy");
  return html(
    "div",
    { id: "faults" },
    html("strong", { class: service.ready ? "warn" : "bad" }, `${service.name}: ${readyText(service)}`),
    html("ul", {}, ...items),
    isUnhealthy && html("p", {}, "Check that the server in that container is running, and read its log."),
    html("p", { class: "quiet" }, prose(`\`vxmesh service ps ${service.name}\` lists all backends.`)),
  );
}

/** What the other hosts know of a container whose own host does not answer.
 * @param {Member} container @param {Model} model */
function lastKnownFacts(container, model) {
  const addresses = container.endpoints.flatMap(it => model.addressesOf(it).map(ip => addressOn(ip, it.network)));
  const text = `Its host, ${container.host}, does not answer, so its state and its traffic are unknown.`;
  return [html("p", { class: "bad" }, text), definitions([networksTerm(container), ["Addresses", addresses]])];
}

/** @param {Policy[]} policies */
function rules(policies) {
  const all = groupBy(
    policies.flatMap(it => it.rules),
    it => [it.id],
  ).map(([rule]) => rule);
  const items = all
    .slice(0, MAX_RULES)
    .map(rule =>
      html(
        "li",
        { class: "title" },
        ruleText(rule),
        span("detail quiet", rule.dry_run && span("warn", "dry run, "), subjectText(rule.subject)),
      ),
    );
  return [
    all.length ? html("ul", {}, ...items) : html("p", { class: "quiet" }, "No rules apply to this container."),
    all.length > MAX_RULES &&
      html("p", { class: "quiet" }, prose(`and ${all.length - MAX_RULES} more in \`vxmesh policy ls\``)),
    ...[...new Set(policies.flatMap(it => it.warnings ?? []))].map(warning =>
      html("p", { class: "warn" }, prose(warning)),
    ),
  ];
}

/** @param {Member} container @param {Flow} flow */
function flowItem(container, flow) {
  const isClient = container.endpoints.some(it => it.id === flow.source.id);
  const ports = Object.entries(flow.l4).map(([protocol, { destination_port }]) => portText(protocol, destination_port));
  const text = isClient
    ? `to ${withPorts(nameWithHost(flow.destination.name), ports)}`
    : `from ${nameWithHost(flow.source.name)} on ${ports.join()}`;
  const state = flow.state ?? (flow.open ? "open" : "closed");
  return html(
    "li",
    {},
    html(
      "p",
      { class: "row" },
      span("number detail quiet", new Date(flow.time).toLocaleTimeString("en-GB")),
      span("relation", text),
      !isRefused(flow) && span("number detail", state !== "closed" && span("quiet", `${state}, `), size(bytesOf(flow))),
    ),
    hasFailed(flow) && refusalCause(flow),
  );
}

/** @param {Member} container @param {Flows[]} answers */
function flows(container, answers) {
  const latest = answers.flatMap(it => it.flows).sort((a, b) => Date.parse(b.time) - Date.parse(a.time));
  const items = latest.slice(0, MAX_FLOWS).map(flow => flowItem(container, flow));
  const missing = firstFew(answers.flatMap(failedHosts).map(it => it.node_name));
  return [
    items.length ? html("ul", {}, ...items) : html("p", { class: "quiet" }, "No flows in the last hour."),
    missing && html("p", { class: "warn" }, `Flows from ${missing} are unavailable.`),
  ];
}

/** @param {Member | undefined} container @param {Model} model @param {View} view */
export function renderPanel(container, model, view) {
  const panel = byId("panel");
  panel.hidden = !view.container;
  for (const key of details.keys()) if (key !== container?.key) details.delete(key);
  const title = html(
    "div",
    { class: "row" },
    html("h2", { id: "panel-name" }, container?.name ?? view.container),
    html("a", { class: "link number", href: href(view, { container: "" }), "aria-keyshortcuts": "Escape" }, "Close"),
  );
  if (!container) return update(panel, [title, html("p", { class: "quiet" }, "No such container is attached.")]);

  const { group } = container.workload;
  const host = `${container.isUnreported ? "last seen" : "running"} on ${container.host}`;
  const place = html("p", { class: "quiet" }, group && `part of ${group}, `, host);
  const known = details.get(container.key);
  const parts = container.isUnreported
    ? lastKnownFacts(container, model)
    : [
        serviceFaults(container, view),
        html("div", { id: "facts" }, ...whenAnswered(known?.endpoints, all => facts(container, all, model.links))),
        html("h3", {}, "Rules"),
        html("div", { id: "rules" }, ...whenAnswered(known?.policies, rules)),
        html("h3", {}, "Recent flows"),
        html("div", { id: "flows" }, ...whenAnswered(known?.flows, all => flows(container, all))),
      ];
  update(
    panel,
    [title, place, ...parts].map(it => it && withBreaks(it)),
  );
}
