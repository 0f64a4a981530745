// Elements. Names come from users and from other hosts, so they only ever become text nodes and values of attributes.

/** @typedef {Node | string | number | false | null | undefined} Child */
/** @typedef {Record<string, string | number | false | undefined>} Attributes */

/** @param {Child[]} children */
function nodesOf(children) {
  return children
    .filter(child => child || child === 0)
    .map(child => (child instanceof Node ? child : document.createTextNode(String(child))));
}

/** @param {Element} element @param {string} name @param {string} value */
function setAttribute(element, name, value) {
  // The Content-Security-Policy forbids the attribute, but not the property.
  if (name === "style" && element instanceof HTMLElement) element.style.cssText = value;
  else element.setAttribute(name, value);
}

/** @param {Element} element @param {Attributes} attributes @param {Child[]} children */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== undefined && value !== false) setAttribute(element, name, String(value));
  }
  element.append(...nodesOf(children));
  return element;
}

/** @param {string} tag @param {Attributes} attributes @param {Child[]} children */
export function html(tag, attributes, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/** @param {string} tag @param {Attributes} attributes @param {Child[]} children */
export function svg(tag, attributes, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

/** @param {string} classes @param {Child[]} children */
export const span = (classes, ...children) => html("span", { class: classes }, ...children);

/** A sentence whose commands stand between backticks, with these set as code. @param {string} text */
export const prose = text =>
  span("prose", ...text.split(/`([^`]+)`/).map((piece, index) => (index % 2 ? html("code", {}, piece) : piece)));

/** An address or a subnet of either family. */
const ADDRESS = /(\d+(?:\.\d+){3}(?:\/\d+)?|(?:[\da-f]*:){2,}[\da-f]*(?:\/\d+)?(?![a-z]))/;
/** In characters. A word up to this long fits into any cell. */
const LONGEST_WORD = 16;
/** A part of a long name: up to a separator, or as long as a word may be. */
const NAME_PART = new RegExp(`[^_.:@/-]{1,${LONGEST_WORD}}[_.:@/-]?|.`, "gu");

/** A replica's number or a port, which would look lost on a line of its own. */
const NUMBER_PART = /^\d{1,5}\W?$/;

/** @param {string} word */
function breakLongWord(word) {
  // A browser would break an option such as `--ingress` after its dashes.
  if (word.length <= LONGEST_WORD) return word.startsWith("--") ? span("word", word) : word;
  const [first, ...rest] = word.match(NAME_PART) ?? [];
  return span("long", first, ...rest.flatMap(part => [!NUMBER_PART.test(part) && html("wbr", {}), part]));
}

/**
 * Lets the long names in an element wrap at their separators, and keeps its addresses whole. A browser takes
 * `shop_mail_worker_1` for one word. If it may break that anywhere, it also squeezes the other cells to one letter.
 * @param {Element} element
 */
export function withBreaks(element) {
  for (const child of [...element.childNodes]) {
    if (child instanceof Element) withBreaks(child);
    if (!(child instanceof Text)) continue;

    const pieces = child.data
      .split(ADDRESS)
      .flatMap((piece, index) => (index % 2 ? span("word", piece) : piece.split(/( )/).map(breakLongWord)));
    if (pieces.some(it => it instanceof Element)) child.replaceWith(...nodesOf(pieces));
  }
  return element;
}

/** A column's title, and the classes of its cells. @typedef {string[]} Column */

/** @param {Column[]} columns @param {Attributes} attributes @param {Child[]} cells */
export const tableRow = (columns, attributes, cells) =>
  withBreaks(html("tr", attributes, ...cells.map((cell, column) => html("td", { class: columns[column][1] }, cell))));

/** Nothing if there are no rows. @param {Column[]} columns @param {Element[]} rows */
export function table(columns, rows) {
  const head = html("tr", {}, ...columns.map(([title, kind]) => html("th", { class: kind, scope: "col" }, title)));
  return rows.length > 0 && html("table", {}, html("thead", {}, head), html("tbody", {}, ...rows));
}

/** @param {(string | false | undefined)[]} names */
export const classes = (...names) => names.filter(Boolean).join(" ");

/** The style of an element of class `share`, which has a bar behind its text.
 * @param {number} part @param {number} whole */
export const share = (part, whole) => `--share: ${whole ? ((100 * part) / whole).toFixed(1) : 0}%;`;

/** @param {string} id */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`the page has no #${id}`);
  return element;
}

/** @param {string} id */
export const inputById = id => /** @type {HTMLInputElement} */ (byId(id));

/** Scrolls as little as shows an element, or its beginning. One that begins near the top is in view already, and
 * scrolling would only move the map away from under the pointer. @param {Element} element */
export function reveal(element) {
  const { top } = element.getBoundingClientRect();
  if (top < 0) element.scrollIntoView({ block: "start" });
  else if (top > innerHeight / 4) element.scrollIntoView({ block: "nearest" });
}

/** @param {Node} node */
const keyOf = node => (node instanceof Element ? node.getAttribute("data-key") : null);

/**
 * Gives `parent` these children, and keeps the elements that it has where it can. Replacing them every two seconds
 * would lose the focus, selected text, and a click that has begun.
 * @param {Element} parent @param {Child[]} children
 */
export function update(parent, children) {
  const old = [...parent.childNodes];
  const keyed = new Map(old.map(node => [keyOf(node), node]));
  const unkeyed = old.filter(node => keyOf(node) === null).values();
  const wanted = nodesOf(children).map(fresh => {
    const key = keyOf(fresh);
    const kept = key === null ? unkeyed.next().value : keyed.get(key);
    keyed.delete(key);
    if (kept?.nodeName !== fresh.nodeName) return fresh;
    if (kept instanceof Element && fresh instanceof Element) copy(fresh, kept);
    else if (kept.nodeValue !== fresh.nodeValue) kept.nodeValue = fresh.nodeValue;
    return kept;
  });
  const stays = new Set(wanted);
  for (const node of old) if (!stays.has(node)) node.remove();
  const focused = document.activeElement;
  let next = parent.firstChild;
  for (const node of wanted) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
  // An element that moves loses the focus.
  if (focused instanceof HTMLElement && focused !== document.activeElement) focused.focus({ preventScroll: true });
}

/** @param {Element} from @param {Element} to */
function copy(from, to) {
  for (const name of to.getAttributeNames()) if (!from.hasAttribute(name)) to.removeAttribute(name);
  for (const { name, value } of from.attributes) if (to.getAttribute(name) !== value) setAttribute(to, name, value);
  update(to, [...from.childNodes]);
}
