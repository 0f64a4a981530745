// The map: a box for each workload, from clients on the left to servers on the right, and a line for each relation.

import { abridge, nameWidth, qualifyNamesakes } from "./captions.js";
import { byId, classes, html, share, span, svg, update } from "./dom.js";
import { compareNames, firstFew, plural, readyText, size, withPorts } from "./format.js";
import { layOut } from "./layout.js";
import { backendOf, containersOf, failingBackends, getOrAdd, groupBy, isDegraded, isRefused, sum } from "./model.js";
import { networkMark, networkText, stripe } from "./networks.js";
import { href, toggleLink } from "./view.js";

/** @import { Child } from "./dom.js" */
/** @import { Edge, Vertex } from "./layout.js" */
/** @import { Member, Model, NamedLink, Workload } from "./model.js" */
/** @import { View } from "./view.js" */

/** `refused` counts the failed connections that it has begun, `refusing` those to it.
 * @typedef {{ bytes: number, refused: number, refusing: number }} Load */
/** A box's head, a host, or a member. `top` counts from the top of the box.
 * @typedef {Load & { box: Box, key: string, text: string, top: number, height: number, member?: Member,
 *   isHost?: boolean }} Row */
/** `workload` is missing if the box stands for many.
 * @typedef {Vertex & Load & { name: string, workload?: Workload, rows: Row[], x: number, width: number }} Box */
/** `side` is 1 at the right of a box, and -1 at its left; `toward` is the y that the line heads for.
 * @typedef {{ row: Row, side: number, toward: number, width: number, y: number }} Anchor */

/** The most boxes of workloads, boxes at each end of the map, and members of an open box. The rest share one.
 * A box has marks for its first networks only. */
const LIMITS = { inner: 36, ends: 10, members: 24, marks: 3 };
/** In pixels. */
const SIZES = {
  head: 40,
  denseHead: 20,
  row: 18,
  minBox: 104,
  maxBox: 230,
  minGap: 36,
  maxLine: 14,
  arrow: 6,
  // How far a badge stands out above its box.
  badge: 12,
  // What stands beside a name. Only a dense head has bytes and replicas in the same line.
  padding: 17,
  mark: 11,
  chevron: 13,
  bytes: 56,
  replicas: 32,
};

/** The key of the box or row that has the pointer or the focus. */
let pointed = "";
/** The keys of the selected container, or else of the open groups. @type {string[]} */
let chosen = [];

/** @template T @param {NamedLink[]} links @param {(end: NamedLink["from"]) => T} owner */
function loadsBy(links, owner) {
  /** @type {Map<T, Load>} */
  const loads = new Map();
  for (const { link, from, to, bytes } of links) {
    const [client, server] = [from, to].map(end => getOrAdd(loads, owner(end), noLoad));
    // As in `vxmesh top`, bytes count at both ends.
    client.bytes += bytes;
    server.bytes += bytes;
    // A refused connection counts as new only in the minute in which it began.
    const failures = isRefused(link) ? Math.max(1, link.connections) : 0;
    client.refused += failures;
    server.refusing += failures;
  }
  return loads;
}

/** @returns {Load} */
const noLoad = () => ({ bytes: 0, refused: 0, refusing: 0 });

/** Why a service cannot accept connections, if it cannot. @param {Workload | undefined} workload */
function outageOf(workload) {
  const service = workload?.service;
  if (!service || service.ready > 0) return undefined;
  return service.backends.length ? "no ready backend" : "no backends";
}

/** What is wrong with a workload's service, if anything. @param {Workload | undefined} workload */
function faultOf(workload) {
  const service = workload?.service;
  return service && isDegraded(service) ? readyText(service) : outageOf(workload);
}

/** @param {Box} box */
const badgeOf = box => faultOf(box.workload) ?? (box.refused > 0 && "refused");

/**
 * The items that get a place of their own: the wanted ones, those that are down or have most refusals, and then the
 * busiest.
 * @template T @param {T[]} items @param {number} limit @param {Map<T, Load>} loads @param {(item: T) => boolean} isWanted
 * @param {T[]} down
 */
function choose(items, limit, loads, isWanted, down = []) {
  if (items.length <= limit) return new Set(items);
  const most = (/** @type {(load: Load) => number} */ value) => {
    const of = (/** @type {T} */ item) => value(loads.get(item) ?? noLoad());
    return items.filter(of).sort((a, b) => of(b) - of(a));
  };
  const failing = [...new Set([...down, ...most(load => load.refused + load.refusing)])].slice(0, limit / 2);
  const ranked = new Set([...items.filter(isWanted), ...failing, ...most(load => load.bytes), ...items]);
  return new Set([...ranked].slice(0, limit - 1));
}

/** A box for each workload with traffic, and for each service with failing backends, which may be why it has none.
 * @param {Model} model @param {View} view @param {Member | undefined} selected */
function boxesOf({ links, workloads }, view, selected) {
  const loads = loadsBy(links, end => end.workload);
  for (const it of workloads) if (failingBackends(it.service).length) getOrAdd(loads, it, noLoad);
  const isWanted = (/** @type {Workload} */ it) => view.open.includes(it.group ?? "") || it === selected?.workload;
  /** @type {Map<Workload, Box>} */
  const boxes = new Map();
  for (const all of groupBy([...loads.keys()], it => [it.end])) {
    const { end } = all[0];
    const shown = choose(all, end ? LIMITS.ends : LIMITS.inner, loads, isWanted, all.filter(faultOf));
    const box = (/** @type {string} */ key, /** @type {string} */ name) =>
      /** @type {Box} */ ({
        key,
        name,
        end,
        ...noLoad(),
        rows: [],
        column: 0,
        x: 0,
        y: 0,
        width: 0,
        height: 0,
        closedHeight: 0,
      });
    const rest = box(`more ${end}`, `${all.length - shown.size} more`);
    for (const it of all) boxes.set(it, shown.has(it) ? { ...box(it.key, it.name), workload: it } : rest);
  }
  for (const [box, load] of loadsBy(links, end => boxes.get(end.workload))) Object.assign(box ?? {}, load);
  for (const box of boxes.values()) box.headroom = badgeOf(box) ? SIZES.badge : 0;
  qualifyNamesakes([...new Set(boxes.values())]);
  return boxes;
}

/**
 * Gives a box its head and, if it is open, its hosts and members. Notes the members' rows in `rows`.
 * @param {Box} box @param {Member[]} members @param {Map<Member | undefined, Load>} loads
 * @param {Member | undefined} selected @param {Map<Member | undefined, Row>} rows
 */
function addRows(box, members, loads, selected, rows) {
  /** @param {string} key @param {string} text @param {Partial<Row>} more */
  const add = (key, text, more) => {
    const row = { box, key, text, top: box.height, height: SIZES.row, ...noLoad(), ...more };
    box.rows.push(row);
    box.height += row.height;
    return row;
  };
  add(box.key, box.name, { height: box.closedHeight });
  const shown = choose(members, LIMITS.members, loads, it => it === selected);
  const sorted = members.filter(it => shown.has(it));
  sorted.sort((a, b) => compareNames(a.host, b.host) || compareNames(a.name, b.name));
  for (const ofHost of groupBy(sorted, it => [it.host])) {
    const { host } = ofHost[0];
    if (host) add(`host ${host}`, host, { isHost: true });
    for (const member of ofHost) rows.set(member, add(member.key, member.name, { member, ...loads.get(member) }));
  }
  const rest = members.filter(it => !shown.has(it));
  if (rest.length) {
    const row = add(`${box.key} more`, `${rest.length} more`, { bytes: sum(rest, it => loads.get(it)?.bytes ?? 0) });
    for (const member of rest) rows.set(member, row);
  }
  if (members.length) box.height += 4;
}

/** @param {Box} box */
const markedNetworks = box => box.workload?.networks.slice(0, LIMITS.marks) ?? [];

/** @param {Box} box */
const groupOf = box => (box.workload?.members.length ? box.workload.group : undefined);

/** @param {Box} box */
const replicasOf = box =>
  box.workload?.group ? (box.end ? box.workload.members : containersOf(box.workload)).length : 0;

/** The width of a box that shows its name and nothing else. @param {Box} box */
const bareWidth = box => SIZES.padding + nameWidth(box.name, !box.end);

/** The width from which a box shows each thing beside its name. @param {Box} box @param {boolean} isDense */
function widthsWith(box, isDense) {
  const marks = bareWidth(box) + SIZES.mark * markedNetworks(box).length;
  const chevron = marks + (groupOf(box) ? SIZES.chevron : 0);
  const bytes = chevron + (isDense ? SIZES.bytes : 0);
  return { marks, chevron, bytes, replicas: bytes + (isDense && replicasOf(box) > 1 ? SIZES.replicas : 0) };
}

/** For each column, the most that one of its boxes needs. @param {Box[]} boxes @param {(box: Box) => number} needed */
function columnWidths(boxes, needed) {
  const columns = groupBy(boxes, box => [box.column]).sort((a, b) => a[0].column - b[0].column);
  return columns.map(all => Math.min(SIZES.maxBox, Math.max(SIZES.minBox, ...all.map(needed))));
}

/** What is left of the map's width when each name has its room.
 * @param {Box[]} boxes @param {boolean} hasLastArcs @param {number} width */
const spareWidth = (boxes, hasLastArcs, width) =>
  width - sum(columnWidths(boxes, bareWidth), it => it + SIZES.minGap) + (hasLastArcs ? 0 : SIZES.minGap);

/** Sets each box's `x` and `width`. Returns the columns, and the room for arcs at a column's right.
 * @param {Box[]} boxes @param {boolean} hasLastArcs @param {number} width @param {boolean} isDense */
function placeColumns(boxes, hasLastArcs, width, isDense) {
  const bare = columnWidths(boxes, bareWidth);
  const count = bare.length;
  const margin = count === 1 ? Math.min(width * 0.42, width - bare[0]) : hasLastArcs ? SIZES.minGap : 0;

  // The names have their room. The columns share the rest by what else they would show.
  const memberWidths = (/** @type {Box} */ box) => box.rows.slice(1).map(row => 80 + 6.5 * row.text.length);
  const wishes = columnWidths(boxes, box => Math.max(widthsWith(box, isDense).replicas, ...memberWidths(box)));
  const extras = wishes.map((wish, column) => wish * (width > 1100 ? 1.3 : 1) - bare[column]);
  const granted = Math.min(
    1,
    spareWidth(boxes, hasLastArcs, width) /
      Math.max(
        1,
        sum(extras, it => it),
      ),
  );
  const singleWidth = Math.min(width - margin, 1.5 * SIZES.maxBox);
  const widths = bare.map((own, column) => (count === 1 ? singleWidth : Math.floor(own + granted * extras[column])));
  const gap = count === 1 ? margin : (width - margin - sum(widths, it => it)) / (count - 1);
  const columns = widths.map((own, column) => ({
    x: Math.round(sum(widths.slice(0, column), it => it + gap)),
    width: own,
    room: column === count - 1 ? margin : gap,
  }));
  for (const box of boxes) Object.assign(box, { x: columns[box.column].x, width: columns[box.column].width });
  return columns;
}

/** @param {Row} row */
const rowMiddle = row => row.box.y + row.top + row.height / 2;

/** Stacks the lines that end at the same side of a row, in the order in which they leave. @param {Anchor[]} anchors */
function spread(anchors) {
  for (const all of groupBy(anchors, it => [it.row.key, it.side])) {
    const { row } = all[0];
    const stacked = sum(all, it => it.width + 4);
    const scale = Math.min(1, (row.height - 6) / stacked);
    let y = rowMiddle(row) - (stacked * scale) / 2;
    for (const anchor of all.sort((a, b) => a.toward - b.toward)) {
      anchor.y = y + ((anchor.width + 4) * scale) / 2;
      y += (anchor.width + 4) * scale;
    }
  }
}

/**
 * The course of a line, and its arrowhead.
 * @param {Anchor} from @param {Anchor} to @param {Edge["via"]} via @param {ReturnType<typeof placeColumns>} columns
 */
function drawLine(from, to, via, columns) {
  const [start, tip] = [from, to].map(({ row: { box }, side }) => (side > 0 ? box.x + box.width + 1 : box.x - 1));
  const end = tip + to.side * SIZES.arrow;
  let [course, x, y] = [`M${start},${from.y}`, start, from.y];
  if (from.side === to.side) {
    const room = columns[to.row.box.column].room;
    const reach = from.row === to.row ? 30 : room * Math.min(1.2, 0.5 + Math.abs(from.y - to.y) / 700);
    const bulge = from.row === to.row ? 12 * Math.sign(to.y - y) : 0;
    course += `C${x + reach},${y - bulge} ${x + reach},${to.y + bulge} ${end},${to.y}`;
  } else {
    const curveTo = (/** @type {number} */ nextX, /** @type {number} */ nextY) => {
      course += `C${(x + nextX) / 2},${y} ${(x + nextX) / 2},${nextY} ${nextX},${nextY}`;
    };
    for (const gap of via) {
      const { x: left, width } = columns[gap.column];
      curveTo(from.side > 0 ? left : left + width, gap.y);
      [x, y] = [from.side > 0 ? left + width : left, gap.y];
      course += `H${x}`;
    }
    curveTo(end, to.y);
  }
  const half = Math.max(3.5, to.width / 2 + 2);
  return [
    svg("path", { class: "course", d: course, "stroke-width": to.width }),
    svg("path", { class: "arrow", d: `M${tip},${to.y}L${end},${to.y - half}V${to.y + half}Z` }),
  ];
}

/**
 * @param {NamedLink[]} links @param {(end: NamedLink["from"]) => Row} rowOf @param {Map<string, Edge>} edges
 * @param {ReturnType<typeof placeColumns>} columns
 */
function drawLines(links, rowOf, edges, columns) {
  const bundles = groupBy(links, it => [rowOf(it.from).key, rowOf(it.to).key, isRefused(it.link)]);
  // The scale is that of closed groups, so a line that opens splits into thinner ones.
  const relations = groupBy(links, it => [rowOf(it.from).box.key, rowOf(it.to).box.key]);
  const largest = Math.max(1, ...relations.map(all => sum(all, it => it.bytes)));
  const lines = bundles.map(all => {
    const [client, server] = [all[0].from, all[0].to].map(rowOf);
    const [bytes, refused] = [sum(all, it => it.bytes), isRefused(all[0].link)];
    const width = refused ? 1.5 : Math.round(10 + (10 * (SIZES.maxLine - 1) * bytes) / largest) / 10;
    const direction = Math.sign(server.box.column - client.box.column);
    const gaps = edges.get(`${client.box.key}\n${server.box.key}`)?.via ?? [];
    const via = direction < 0 ? gaps.toReversed() : gaps;
    const from = { row: client, side: direction || 1, toward: via[0]?.y ?? rowMiddle(server), width, y: 0 };
    const to = { row: server, side: -direction || 1, toward: via.at(-1)?.y ?? rowMiddle(client), width, y: 0 };
    const text = `${client.text} → ${withPorts(
      server.text,
      all.map(it => it.port),
    )}`;
    const title = `${text}: ${refused ? firstFew(all.map(it => it.link.reason ?? "refused")) : size(bytes)}`;
    return { from, to, via, bytes, refused, title, key: [client.key, server.key, refused].join("\n") };
  });
  lines.sort((a, b) => Number(a.refused) - Number(b.refused) || compareNames(a.key, b.key));
  spread(lines.flatMap(line => [line.from, line.to]));
  return lines.map(({ from, to, via, bytes, refused, title, key }) => {
    const ends = JSON.stringify([from, to].flatMap(({ row }) => [row.key, row.box.key]));
    const attributes = { class: classes("line", refused && "refused"), "data-key": key, "data-ends": ends };
    return svg(
      "g",
      { ...attributes, "data-bytes": bytes },
      svg("title", {}, title),
      ...drawLine(from, to, via, columns),
    );
  });
}

/** The content of a box's head: the name, and what else has room.
 * @param {Box} box @param {Box[]} boxes @param {boolean} isDense */
function drawCaption(box, boxes, isDense) {
  const others = boxes.filter(it => it !== box).map(it => it.name);
  const name = abridge(box.name, others, text => SIZES.padding + nameWidth(text, !box.end) <= box.width);
  const needed = widthsWith(box, isDense);
  const marks = box.width >= needed.marks ? markedNetworks(box) : [];
  const hasChevron = groupOf(box) && box.width >= needed.chevron;
  const hasReplicas = replicasOf(box) > 1 && (!isDense || box.width >= needed.replicas);
  return [
    span("caption", span(classes("name", hasChevron && "toggle"), name), ...marks.map(networkMark)),
    (!isDense || box.width >= needed.bytes) &&
      span(
        "row figures quiet",
        box.bytes > 0 || !box.refusing ? span("number", size(box.bytes)) : span("bad", "refused"),
        hasReplicas && span("replicas", `×${replicasOf(box)}`),
      ),
  ];
}

/** @param {Box} box @param {Child[]} caption @param {View} view @param {number} largest
 * @param {Member | undefined} selected */
function drawBox(box, caption, view, largest, selected) {
  /** @param {Member | undefined} member */
  const panelLink = member =>
    member?.endpoints.length
      ? { href: href(view, { container: member.handle }), "aria-current": member === selected && "true" }
      : undefined;
  const { workload } = box;
  const group = groupOf(box);
  const replicas = replicasOf(box);
  const link = group ? toggleLink(view, group) : panelLink(workload?.members[0]);
  const networks = workload?.networks ?? [];
  const badge = badgeOf(box);
  const facts = [
    faultOf(workload),
    replicas && plural(replicas, box.end ? "client" : "container"),
    networks.length > 0 && `on ${firstFew(networks.map(networkText))}`,
    size(box.bytes),
    box.refused && `${box.refused} refused`,
  ];
  const label = `${box.name}: ${facts.filter(Boolean).join(", ")}`;
  const style = `height: ${box.closedHeight}px; ${share(box.bytes, largest)}`;
  const head = html(
    link ? "a" : "div",
    { ...link, class: "head share", style, title: label, "aria-label": link && label, "data-key": box.key },
    ...caption,
    badge && span("badge", badge),
  );
  const busiest = Math.max(0, ...box.rows.map(row => row.bytes));
  const rows = box.rows.slice(1).map(row => {
    const own = { style: `height: ${row.height}px; ${share(row.bytes, busiest)}`, title: row.text };
    if (row.isHost) return html("div", { ...own, class: "host" }, span("name", row.text));
    const panel = panelLink(row.member);
    const backend = row.member && backendOf(row.member);
    const isFailing = backend && failingBackends(workload?.service).includes(backend);
    const load = row.bytes > 0 ? span("number quiet", size(row.bytes)) : row.refused > 0 && span("bad", "refused");
    return html(
      panel ? "a" : "div",
      { ...own, ...panel, class: "member share", "data-key": row.key },
      span(classes("name", row.refused > 0 && "bad"), row.text),
      isFailing ? span("number warn", "not ready") : load,
    );
  });
  const isOpen = rows.length > 0 || (selected && workload === selected.workload);
  const health = outageOf(workload) ? "down" : isDegraded(workload?.service) && "degraded";
  return html(
    "div",
    {
      class: classes("box", box.end && "end", box.refused > 0 && "refused", health, isOpen && "open"),
      style: `left: ${box.x}px; top: ${box.y}px; width: ${box.width}px; height: ${box.height}px; ${stripe(networks)}`,
      "data-key": box.key,
      "data-bytes": box.bytes,
    },
    head,
    ...rows,
  );
}

/** @param {Model} model @param {View} view @param {Member | undefined} selected */
export function renderMap(model, view, selected) {
  const map = byId("map");
  const { links } = model;
  const boxOf = boxesOf(model, view, selected);
  if (!boxOf.size) {
    map.style.height = "";
    const text = view.filter ? "No traffic in the last minute matches the filter." : "No traffic in the last minute.";
    return update(map, [html("p", { class: "quiet" }, text)]);
  }
  const boxes = [...new Set(boxOf.values())];
  const boxAt = (/** @type {NamedLink["from"]} */ end) => /** @type {Box} */ (boxOf.get(end.workload));
  const pairs = links.map(it => ({ from: boxAt(it.from), to: boxAt(it.to) }));
  const fitting = Math.floor((map.clientWidth + SIZES.minGap) / (SIZES.minBox + SIZES.minGap));
  const space = { maxColumns: fitting < 3 ? 1 : fitting, height: Math.max(440, innerHeight - 155) };
  const loads = loadsBy(links, end => end.member);

  /** @param {number} headHeight */
  const arrange = headHeight => {
    /** @type {Map<Member | undefined, Row>} */
    const rows = new Map();
    for (const box of boxes) {
      const all = view.open.includes(box.workload?.group ?? "") ? (box.workload?.members ?? []) : [];
      Object.assign(box, { rows: [], y: 0, height: 0, closedHeight: headHeight });
      addRows(
        box,
        all.filter(it => loads.has(it) || (it.endpoints.length && !view.filter)),
        loads,
        selected,
        rows,
      );
    }
    /** @type {Map<string, Edge>} */
    const edges = new Map();
    for (const { from, to } of pairs) if (from !== to) edges.set(`${from.key}\n${to.key}`, { from, to, via: [] });
    return { rows, edges, height: layOut(boxes, [...edges.values()], space) };
  };
  const hasLastArcs = () => {
    const last = Math.max(...boxes.map(box => box.column));
    return pairs.some(({ from, to }) => from.column === last && to.column === last);
  };
  let { rows, edges, height } = arrange(SIZES.head);
  // Fewer columns are better than names that are cut.
  while (space.maxColumns > 1 && spareWidth(boxes, hasLastArcs(), map.clientWidth) < 0) {
    space.maxColumns--;
    ({ rows, edges, height } = arrange(SIZES.head));
  }
  const isDense = groupBy(boxes, box => [box.column]).some(all => all.length * (SIZES.head + 10) > space.height);
  if (isDense) ({ rows, edges, height } = arrange(SIZES.denseHead));

  const columns = placeColumns(boxes, hasLastArcs(), map.clientWidth, isDense);
  const lines = drawLines(links, end => rows.get(end.member) ?? boxAt(end).rows[0], edges, columns);
  const largest = Math.max(...boxes.map(box => box.bytes));
  // The Tab key follows the document's order.
  boxes.sort((a, b) => a.column - b.column || a.y - b.y);
  map.style.height = `${height}px`;
  map.classList.toggle("dense", isDense);
  update(map, [
    svg("svg", { "aria-hidden": "true" }, ...lines),
    ...boxes.map(it => drawBox(it, drawCaption(it, boxes, isDense), view, largest, selected)),
  ]);
  const open = boxes.filter(box => box.rows.length > 1).map(box => box.key);
  chosen = selected ? [rows.get(selected)?.key ?? selected.workload.key] : open;
  emphasize();
}

/** Lets the lines of what is pointed at or chosen stand out. */
function emphasize() {
  const lines = [...byId("map").querySelectorAll(".line")].map(line => ({
    line,
    ends: /** @type {string[]} */ (JSON.parse(line.getAttribute("data-ends") ?? "[]")),
  }));
  const touching = (/** @type {string[]} */ keys) => lines.filter(({ ends }) => ends.some(key => keys.includes(key)));
  const strong = new Set([[pointed], chosen].map(touching).find(found => found.length));
  for (const it of lines) {
    it.line.classList.toggle("strong", strong.has(it));
    it.line.classList.toggle("faint", strong.size > 0 && !strong.has(it));
  }
}

/** Follows the pointer and the focus over the map. */
export function watchMap() {
  for (const type of ["pointerover", "pointerout", "focusin", "focusout"]) {
    byId("map").addEventListener(type, ({ target }) => {
      const enters = type === "pointerover" || type === "focusin";
      const row = enters && target instanceof Element ? target.closest(".head, .member") : null;
      pointed = row?.getAttribute("data-key") ?? "";
      emphasize();
    });
  }
}
