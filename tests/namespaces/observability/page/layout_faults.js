// An expression: what is wrong with the layout at the current scroll position, a sentence each.
(() => {
  const faults = new Set();
  const all = selector => [...document.querySelectorAll(selector)].filter(it => it.checkVisibility());
  const nameOf = it => `${it.id || it.className || it.tagName} "${it.textContent.slice(0, 40)}"`;
  const overlap = (a, b) =>
    Math.min(a.right, b.right) - Math.max(a.left, b.left) > 1 &&
    Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top) > 1;

  for (const family of ["header > *, section", ".box, .badge"]) {
    const elements = all(family);
    for (const [index, a] of elements.entries()) {
      for (const b of elements.slice(index + 1)) {
        const isCovered = !a.contains(b) && overlap(a.getBoundingClientRect(), b.getBoundingClientRect());
        if (isCovered) faults.add(`${nameOf(a)} overlaps ${nameOf(b)}`);
      }
    }
  }

  // These would need a horizontal scroll bar, or paint over their neighbours.
  for (const element of all("html, section, td, dd, .rows, #refused, #workloads")) {
    if (element.scrollWidth > element.clientWidth + 1) faults.add(`${nameOf(element)} is too narrow for its content`);
  }

  const WORD_OR_ADDRESS = /\d+(\.\d+){3}(\/\d+)?|[\da-f:]+::[\da-f]*(\/\d+)?|(?<![a-z\d])[a-z\d]{2,16}(?![a-z\d])/gi;
  for (const cell of all("th, td, dd, #refused li, #rules li, #command, #cause")) {
    let text = "";
    const places = [];
    const walker = document.createTreeWalker(cell, NodeFilter.SHOW_ELEMENT | NodeFilter.SHOW_TEXT);
    for (let node = walker.nextNode(); node; node = walker.nextNode()) {
      const own = node instanceof Text ? node.data : node.tagName === "WBR" ? "" : " ";
      for (let offset = 0; offset < own.length; offset++) places.push([node, offset]);
      text += own;
    }

    for (const { 0: word, index } of text.matchAll(WORD_OR_ADDRESS)) {
      const [first, last] = [index, index + word.length - 1].map(at => {
        const [node, offset] = places[at];
        const range = new Range();
        range.setStart(node, offset);
        range.setEnd(node, offset + 1);
        return [...range.getClientRects()].at(-1);
      });
      if (last.top >= first.bottom - 2) faults.add(`"${word}" is broken in ${nameOf(cell)}`);
    }
  }
  return [...faults];
})()
