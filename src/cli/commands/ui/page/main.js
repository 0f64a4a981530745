// The web UI of `vxmesh ui`: asks for the cluster's state every two seconds, and draws the view that the URL names.

import { renderCluster } from "./cluster.js";
import { ask, messageOf } from "./daemon.js";
import { byId, html, inputById, prose, reveal, update } from "./dom.js";
import { copyCommand, explain } from "./explain.js";
import { filterModel } from "./filter.js";
import { addContainerNames, nameWithHost, plural, size } from "./format.js";
import { renderBusiest, renderWorkloads } from "./lists.js";
import { renderMap, watchMap } from "./map.js";
import { buildModel, sum } from "./model.js";
import { renderNetworks } from "./networks.js";
import { loadPanel, renderPanel } from "./panel.js";
import { renderProblems } from "./problems.js";
import { renderRefusals } from "./refusals.js";
import { currentView, href } from "./view.js";

/** @import { State } from "./api.d.ts" */
/** @import { Model } from "./model.js" */

const REFRESH_INTERVAL_MS = 2000;
const MAX_SUGGESTIONS = 1000;

/** @type {{ state: State, model: Model } | undefined} */
let latest;
let view = currentView();
let isPaused = false;
/** What had the focus before the panel opened. @type {Element | null} */
let panelOpener = null;

const selected = () => latest?.model.containers.find(it => it.handle === view.container);

/** @param {State} state @param {Model} model */
function summaryText(state, model) {
  const away = state.nodes.filter(it => it.away).length;
  const hosts = plural(state.nodes.length, "host") + (away ? ` (${away} away)` : "");
  const unreported = model.containers.filter(it => it.isUnreported).length;
  const containers = plural(model.containers.length, "container") + (unreported ? ` (${unreported} unreachable)` : "");
  const total = size(sum(model.links, it => it.bytes));
  return `${hosts}, ${containers}, ${total} in the last minute, as seen from ${state.node}`;
}

function render() {
  if (!latest) return;
  const { state, model } = latest;
  const shown = filterModel(model, view.filter);
  update(byId("summary"), [summaryText(state, model)]);
  renderProblems(state, model, view);
  renderCluster(state, model, view);
  for (const id of ["busiest", "refusals"]) byId(id).hidden = Boolean(view.container);
  renderPanel(selected(), model, view);
  renderBusiest(shown, model, view);
  renderRefusals(shown, model, view);
  renderWorkloads(shown, model, view);
  renderNetworks(model.networks, view);
  // Last, because the others decide whether a scroll bar takes some of its width.
  renderMap(shown, view, selected());
  const names = [...state.services, ...model.containers.map(it => it.endpoints[0])]
    .slice(0, MAX_SUGGESTIONS)
    .map(it => it.name);
  update(
    byId("sources"),
    names.map(value => html("option", { value, label: nameWithHost(value) })),
  );
  document.title = [view.container || view.filter || view.open.join(", "), "vxmesh"].filter(Boolean).join(" – ");
}

async function refreshPanel() {
  const container = selected();
  if (!container) return;
  await loadPanel(container);
  if (latest) renderPanel(selected(), latest.model, view);
}

/** The panel grows when its details arrive, so it is brought into view twice. */
async function openPanel() {
  const { container } = view;
  byId("panel").focus({ preventScroll: true });
  reveal(byId("panel"));
  await refreshPanel();
  if (view.container === container) reveal(byId("panel"));
}

/** Shows the panel and the answer that the URL names. Any earlier, the first state would push them out of view. */
async function showFirstView() {
  if (view.container) await openPanel();
  if (view.from || view.to) void explain(view);
}

async function refresh() {
  const start = performance.now();
  if (!isPaused && !document.hidden) {
    try {
      const open = [...view.open, selected()?.workload.group];
      const groups = latest?.model.workloads.filter(it => it.group && !it.end && open.includes(it.group)) ?? [];
      /** @type {State} */
      const state = await ask("state", { focus: groups.map(it => it.name).join() });
      byId("failure").hidden = true;
      if (!isPaused) {
        addContainerNames(state.container_names);
        const isFirst = !latest;
        latest = { state, model: buildModel(state, latest?.model) };
        render();
        await (isFirst ? showFirstView() : refreshPanel());
      }
    } catch (error) {
      update(byId("failure"), [prose(`Not up to date: ${messageOf(error)}`)]);
      byId("failure").hidden = false;
      update(byId("verdict"), []);
    }
  }
  // A large cluster, or a slow tunnel, is not kept busy all the time.
  setTimeout(refresh, Math.max(REFRESH_INTERVAL_MS, Math.min(performance.now() - start, 5 * REFRESH_INTERVAL_MS)));
}

function followUrl() {
  const before = view;
  view = currentView();
  if (inputById("filter").value !== view.filter) inputById("filter").value = view.filter;
  if (view.container && !before.container) panelOpener = document.activeElement;
  render();
  if (view.container !== before.container) {
    if (view.container) void openPanel();
    else if (panelOpener instanceof HTMLElement) panelOpener.focus();
  }
  if (view.from !== before.from || view.to !== before.to) void explain(view);
}

/** Unlike a change of `location`, this shows the view before the next key is handled.
 * @param {Partial<typeof view>} changes @param {"pushState" | "replaceState"} how */
function go(changes, how = "pushState") {
  history[how](null, "", href(view, changes));
  followUrl();
}

/** Tests a connection, also the one that is shown: a rule may have changed since.
 * @param {string} from @param {string} to */
function explainNow(from, to) {
  if (from === view.from && to === view.to) void explain(view);
  else go({ from, to });
}

/** Escape takes back one choice after the other. */
function goBack() {
  if (view.container) go({ container: "" });
  else if (view.filter) go({ filter: "" });
  else if (view.open.length) go({ open: [] });
}

addEventListener("hashchange", followUrl);
addEventListener("resize", render);
addEventListener("click", event => {
  const link = event.target instanceof Element ? event.target.closest("a[href^='#']") : null;
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  // The browser itself would scroll to the top for an empty fragment, and take the focus away.
  event.preventDefault();
  history.pushState(null, "", link.getAttribute("href"));
  followUrl();
});
addEventListener("keydown", event => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.key === "Escape") goBack();
  else if (event.key === "/" && !(event.target instanceof HTMLInputElement)) byId("filter").focus();
  else if (event.key === " " && event.target instanceof HTMLElement && event.target.ariaExpanded) event.target.click();
  else return;
  event.preventDefault();
});
// The history gets an entry for each search, not for each letter.
byId("filter").addEventListener("input", () =>
  go({ filter: inputById("filter").value }, view.filter ? "replaceState" : "pushState"),
);
byId("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  update(byId("pause"), [isPaused ? "Resume" : "Pause"]);
});
byId("explain").addEventListener("submit", event => {
  event.preventDefault();
  explainNow(inputById("from").value.trim(), inputById("to").value.trim());
});
byId("refused").addEventListener("click", ({ target }) => {
  if (target instanceof HTMLButtonElement) explainNow(target.dataset.from ?? "", target.dataset.to ?? "");
});
byId("copy").addEventListener("click", copyCommand);

inputById("filter").value = view.filter;
watchMap();
void refresh();
