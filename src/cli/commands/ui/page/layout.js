// Places the boxes of a directed graph in columns, so that lines run from left to right and seldom cross (Sugiyama,
// Tagawa and Toda, 1981). Only the graph's shape counts, so the map stands still while the bytes change.

import { compareNames } from "./format.js";
import { getOrAdd, groupBy, OUTSIDE_CLIENTS, sum } from "./model.js";

/**
 * A box, or a gap that a column keeps free for the lines that pass through it. `headroom` must stay free above it.
 * @typedef {{ column: number, y: number, height: number, headroom?: number }} Slot
 */
/** @typedef {Slot & { key: string, end?: "clients" | "servers", closedHeight: number }} Vertex */
/** `via` becomes the gaps on its way, from left to right. @typedef {{ from: Vertex, to: Vertex, via: Slot[] }} Edge */
/** @typedef {Map<Slot, Slot[]>} Neighbours */

const ORDERING_SWEEPS = 8;
const GAP_SLOT_HEIGHT = 2;

/**
 * The reverse of the order in which a depth-first search leaves the vertices. Each is before its servers, except where
 * an edge closes a cycle.
 * @param {Vertex[]} starts @param {(vertex: Vertex) => Vertex[]} serversOf
 */
function sortTopologically(starts, serversOf) {
  /** @type {Vertex[]} */
  const sorted = [];
  const seen = new Set();
  const visit = (/** @type {Vertex} */ vertex) => {
    if (seen.has(vertex)) return;
    seen.add(vertex);
    serversOf(vertex).forEach(visit);
    sorted.unshift(vertex);
  };
  starts.forEach(visit);
  return sorted;
}

/**
 * Sets the `column` of each vertex between the ends to its distance from the first clients. Returns the vertices in an
 * order in which a chain of calls stays together.
 * @param {Vertex[]} vertices @param {Edge[]} edges
 */
function rank(vertices, edges) {
  const serversOf = (/** @type {Vertex} */ it) => edges.filter(({ from, to }) => from === it && !to.end).map(e => e.to);
  // A cycle is cut before the vertex that is called from outside, or else before the one with the fewest clients.
  const starts = vertices
    .map(vertex => ({ vertex, clients: edges.filter(edge => edge.to === vertex).map(edge => edge.from) }))
    .map(({ vertex, clients }) => ({
      vertex,
      order: clients.some(it => it.key === OUTSIDE_CLIENTS) ? -1 : clients.filter(it => !it.end).length,
    }))
    .sort((a, b) => a.order - b.order);
  const sorted = sortTopologically(
    starts.map(it => it.vertex),
    serversOf,
  );
  const later = (/** @type {Vertex} */ it) => serversOf(it).filter(to => sorted.indexOf(to) > sorted.indexOf(it));
  for (const vertex of sorted) vertex.column = 0;
  for (const vertex of sorted) for (const it of later(vertex)) it.column = Math.max(it.column, vertex.column + 1);
  // A client that nobody calls moves up to its servers, which shortens its lines.
  for (const { vertex } of starts.filter(it => it.order === 0 && later(it.vertex).length)) {
    vertex.column = Math.min(...later(vertex).map(it => it.column)) - 1;
  }
  return sortTopologically(starts.map(it => it.vertex).reverse(), later);
}

/**
 * The vertices of each column. If there are more ranks than columns, neighbours share a column: those with the fewest
 * boxes, and the fewest lines between them.
 * @param {Vertex[]} vertices @param {Edge[]} edges @param {number} maxColumns
 */
function assignColumns(vertices, edges, maxColumns) {
  const [clients, inner, servers] = ["clients", undefined, "servers"].map(end => vertices.filter(it => it.end === end));
  const sorted = rank(inner, edges);
  if (maxColumns === 1) return [[...clients, ...sorted, ...servers]];
  const ranks = groupBy(sorted, it => [it.column]).sort((a, b) => a[0].column - b[0].column);
  const columns = [clients, ...ranks, servers].filter(it => it.length);
  while (columns.length > maxColumns) {
    const costs = columns.slice(1).map((right, index) => {
      const both = new Set([...columns[index], ...right]);
      return both.size + edges.filter(({ from, to }) => both.has(from) && both.has(to)).length;
    });
    const index = costs.indexOf(Math.min(...costs));
    columns.splice(index, 2, [...columns[index], ...columns[index + 1]]);
  }
  return columns;
}

/**
 * Moves a column's slots as near to where they are as their order and the space allow (pool adjacent violators).
 * @param {Slot[]} slots @param {number} spacing @param {number} height
 */
function pack(slots, spacing, height) {
  /** Runs of slots that touch. `shift` is the sum of their distances from where a full column would have them. */
  const runs = [];
  let top = 0;
  for (const slot of slots) {
    const run = { slots: [{ slot, top }], shift: slot.y - top };
    for (let last = runs.at(-1); last && last.shift / last.slots.length > run.shift / run.slots.length;) {
      run.slots.unshift(...last.slots);
      run.shift += last.shift;
      runs.pop();
      last = runs.at(-1);
    }
    runs.push(run);
    top += slot.height + spacing;
  }
  for (const run of runs) {
    const shift = Math.max(0, Math.min(run.shift / run.slots.length, height - (top - spacing)));
    for (const it of run.slots) it.slot.y = Math.round(it.top + shift);
  }
}

/** @param {Slot} slot */
const middle = slot => slot.y + slot.height / 2;

/** Puts each slot level with its neighbours. @param {Slot[]} slots @param {Neighbours[]} sides */
function attract(slots, sides) {
  for (const slot of slots) {
    const near = sides.flatMap(side => side.get(slot) ?? []);
    if (near.length) slot.y = sum(near, middle) / near.length - slot.height / 2;
  }
}

/** An arc within a column counts as crossing each slot that it passes.
 * @param {Slot[][]} columns @param {Neighbours} right @param {Neighbours} beside */
function countCrossings(columns, right, beside) {
  return sum(columns, slots => {
    const ends = slots.flatMap(slot => (right.get(slot) ?? []).map(middle).sort((a, b) => a - b));
    const arcs = slots.flatMap((slot, at) => (beside.get(slot) ?? []).map(other => slots.indexOf(other) - at - 1));
    return (
      sum(arcs, passed => Math.max(0, passed)) +
      sum([...ends.entries()], ([index, y]) => ends.slice(0, index).filter(earlier => earlier > y).length)
    );
  });
}

/**
 * Sets the vertices' `column` and `y`, and the edges' `via`. Returns the height of the whole.
 * @param {Vertex[]} vertices
 * @param {Edge[]} edges none from a vertex to itself
 * @param {{ maxColumns: number, height: number }} space the height is a wish
 */
export function layOut(vertices, edges, space) {
  const byKey = (/** @type {Vertex} */ a, /** @type {Vertex} */ b) => compareNames(a.key, b.key);
  const sortedEdges = edges.toSorted((a, b) => byKey(a.from, b.from) || byKey(a.to, b.to));
  /** @type {Slot[][]} */
  const columns = assignColumns(vertices.toSorted(byKey), sortedEdges, space.maxColumns);
  for (const [column, slots] of columns.entries()) for (const slot of slots) slot.column = column;
  const add = (/** @type {Slot} */ slot) => {
    columns[slot.column].push(slot);
    return slot;
  };

  /** @type {Neighbours[]} */
  const [left, right, beside] = [new Map(), new Map(), new Map()];
  for (const { from, to } of sortedEdges.filter(it => it.from.column === it.to.column)) {
    getOrAdd(beside, from, () => []).push(to);
    getOrAdd(beside, to, () => []).push(from);
  }
  /** Lines to the same server share their gaps. @type {Map<string, Slot>} */
  const gaps = new Map();
  for (const edge of sortedEdges.filter(it => it.from.column !== it.to.column)) {
    const [first, last] = [edge.from, edge.to].sort((a, b) => a.column - b.column);
    for (let column = first.column + 1; column < last.column; column++) {
      edge.via.push(getOrAdd(gaps, `${column} ${edge.to.key}`, () => add({ column, y: 0, height: GAP_SLOT_HEIGHT })));
    }
    [first, ...edge.via, last].reduce((a, b) => {
      if (!right.get(a)?.includes(b)) {
        getOrAdd(right, a, () => []).push(b);
        getOrAdd(left, b, () => []).push(a);
      }
      return b;
    });
  }

  // All is placed with the groups closed. One that opens stays under the pointer, and only pushes down what is below it.
  const heights = vertices.map(it => it.height);
  for (const it of vertices) it.height = it.closedHeight;
  const filled = (/** @type {Slot[]} */ slots) => sum(slots, it => it.height);
  const roomy = Math.min(...columns.map(slots => (space.height - filled(slots)) / slots.length));
  const spacing = Math.max(5, Math.min(columns.length > 1 ? 70 : 12, Math.floor(roomy)));
  const height = Math.max(...columns.map(slots => filled(slots) + spacing * (slots.length - 1)));

  for (const slots of columns) pack(slots, spacing, height);
  const rate = () => ({ crossings: countCrossings(columns, right, beside), columns: columns.map(slots => [...slots]) });
  let best = rate();
  for (let sweep = 0; sweep < ORDERING_SWEEPS; sweep++) {
    for (const slots of sweep % 2 ? columns.toReversed() : columns) {
      attract(slots, [sweep % 2 ? right : left, beside]);
      pack(
        slots.sort((a, b) => middle(a) - middle(b)),
        spacing,
        height,
      );
    }
    const order = rate();
    if (order.crossings < best.crossings) best = order;
  }

  for (let sweep = 0; sweep < ORDERING_SWEEPS; sweep++) {
    for (const slots of best.columns) {
      attract(slots, [left, right, beside]);
      pack(slots, spacing, height);
    }
  }

  for (const [index, it] of vertices.entries()) it.height = heights[index];
  for (const slots of best.columns) {
    slots.reduce((above, slot) => {
      slot.y = Math.max(slot.y, above.y + above.height + Math.max(Math.min(spacing, 20), slot.headroom ?? 0));
      return slot;
    });
  }
  return Math.max(...best.columns.flat().map(slot => slot.y + slot.height));
}
