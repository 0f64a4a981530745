// The names on the map: how wide they are, and how they stay apart where they are equal or must be cut.

import { groupBy } from "./model.js";

/** @import { Workload } from "./model.js" */

const canvas = /** @type {CanvasRenderingContext2D} */ (document.createElement("canvas").getContext("2d"));

/** In pixels, in the font that style.css gives a box's name. @param {string} text @param {boolean} isBold */
export function nameWidth(text, isBold) {
  canvas.font = `${isBold ? 600 : 400} 13px system-ui, sans-serif`;
  return Math.ceil(canvas.measureText(text).width);
}

/** Adds to equal names the first thing that tells them apart: the network, the host, the role, or a number.
 * @param {{ key: string, name: string, end?: string, workload?: Workload }[]} boxes */
export function qualifyNamesakes(boxes) {
  for (const namesakes of groupBy(boxes, box => [box.name]).filter(all => all.length > 1)) {
    namesakes.sort((a, b) => a.key.localeCompare(b.key));
    const qualifiers = [
      namesakes.map(box => box.workload?.networks[0]?.name),
      namesakes.map(box => box.workload?.members[0]?.host),
      namesakes.map(box => (box.end === "clients" ? "client" : box.end && "server")),
      namesakes.map((_, index) => String(index + 1)),
    ].find(all => new Set(all.map(it => it ?? "")).size === all.length);
    for (const [index, box] of namesakes.entries()) if (qualifiers?.[index]) box.name += ` (${qualifiers[index]})`;
  }
}

/**
 * Cuts a name until it fits, so that what is left could be none of the `others`. It loses its middle if that does, and
 * else keeps the part in which it differs. If no part does, it ends with its place among the names.
 * @param {string} name @param {string[]} others @param {(text: string) => boolean} fits
 */
export function abridge(name, others, fits) {
  if (fits(name)) return name;
  /** @param {(length: number) => string} cut */
  const longest = cut => {
    let length = 2;
    while (length < name.length && fits(cut(length + 1))) length++;
    return cut(length);
  };
  /** @param {string} text */
  const isClear = text => !others.some(other => text.split("…").every(piece => other.includes(piece)));

  const ends = longest(length => `${name.slice(0, Math.ceil(length / 2))}…${name.slice(-Math.floor(length / 2))}`);
  if (isClear(ends)) return ends;

  const difference = name.split("").findIndex((_, at) => !others.some(it => it.startsWith(name.slice(0, at + 1))));
  const middle = longest(length => {
    const start = Math.max(0, difference - Math.floor(length / 2));
    return `${start ? "…" : ""}${name.slice(start, start + length)}${start + length < name.length ? "…" : ""}`;
  });
  if (isClear(middle)) return middle;

  const place = 1 + others.filter(other => other < name).length;
  return longest(length => `${name.slice(0, length)}… (${place})`);
}
