// The form that runs `vxmesh explain`.

import { ask, messageOf } from "./daemon.js";
import { byId, html, inputById, prose, reveal, span, update, withBreaks } from "./dom.js";

/** @import { Explanation } from "./api.d.ts" */
/** @import { View } from "./view.js" */

/** @type {Record<string, string>} */
const RESULT_CLASSES = { ok: "good", untried: "quiet", impaired: "warn" };

/** Counts the questions, so that a slow answer does not replace that of a later one. */
let asked = 0;

/** @param {string} kind @param {string} text @param {Explanation["steps"]} steps @param {string} command */
function show(kind, text, steps = [], command = "") {
  const item = (/** @type {Explanation["steps"][0]} */ { step, node_name, result, found }) =>
    html(
      "li",
      {},
      html(
        "p",
        { class: "row" },
        span("", html("strong", {}, step), span("quiet", ` on ${node_name}`)),
        span(`number ${RESULT_CLASSES[result] ?? "bad"}`, result),
      ),
      html("p", { class: "detail" }, prose(found)),
    );
  update(byId("steps"), steps.map(item).map(withBreaks));
  byId("cause").className = kind;
  update(byId("cause"), [text && withBreaks(prose(text))]);

  byId("advice").hidden = !command;
  update(byId("command"), [withBreaks(html("code", {}, command))]);
  update(byId("copy"), ["Copy"]);
  if (text) reveal(byId("explanation"));
}

/** Copies the advised command. Where the browser forbids that, it is selected, for the user to copy. */
export async function copyCommand() {
  try {
    await navigator.clipboard.writeText(byId("command").textContent);
    update(byId("copy"), ["Copied"]);
  } catch {
    getSelection()?.selectAllChildren(byId("command"));
    update(byId("copy"), ["Selected"]);
  }
}

/** A problem without the command at its end, which is shown below it.
 * @param {string | undefined} command @param {string} problem */
function leadingTo(command, problem) {
  const ending = ` \`${command}\``;
  return command && problem.endsWith(ending) ? `${problem.slice(0, -ending.length)}:` : problem;
}

/** Explains the view's connection, or clears the form if it has none. @param {View} view */
export async function explain({ from, to }) {
  const number = ++asked;
  inputById("from").value = from;
  inputById("to").value = to;
  if (!from || !to) return show("", "");
  show("quiet", "Testing…");
  /** @type {Explanation} */
  const { steps, problem, command } = await ask("explain", { from, to }).catch(error => ({
    steps: [],
    problem: messageOf(error),
  }));
  if (number !== asked) return;
  if (problem) show("bad", `Problem: ${leadingTo(command, problem)}`, steps, command);
  else if (steps.every(step => step.result === "ok")) show("good", "All steps passed.", steps);
  else show("warn", "No step failed, but some were degraded or could not be tested.", steps);
}
