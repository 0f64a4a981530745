// The filter: which workloads, containers and links a search finds.

import { plural, shortName, withPorts } from "./format.js";
import { hasFailed } from "./model.js";

/** @import { Party } from "./api.d.ts" */
/** @import { Model } from "./model.js" */

const PORT = /^\d+(\/[a-z]+)?$/;
const IPV4_ADDRESS = /^\d+(\.\d+){3}$/;
const IPV6_ADDRESS = /^[\da-f]*(:[\da-f]*)+:[\da-f]+$/;
const ENDS_WITH_PORT = /:\d+$/;

/**
 * Makes the test of whether a text has a word of the filter. A whole name, port or address stands only for itself:
 * `web-1` does not find web-10, `80` not port 8000, and 10.1.0.2 not 10.1.0.20.
 * @param {string} word @param {Set<string>} names @returns {(text: string) => boolean}
 */
function wordMatcher(word, names) {
  /** @param {string} neighbour a character that would make the word part of a longer one */
  const notBeside = neighbour => {
    const pattern = new RegExp(`(?<!${neighbour})${word.replaceAll(".", "\\.")}(?!${neighbour})`);
    return (/** @type {string} */ text) => pattern.test(text);
  };

  if (names.has(word)) return text => text === word;
  if (PORT.test(word)) return notBeside("[\\w.]");
  if (IPV4_ADDRESS.test(word)) return notBeside("\\d");
  if (IPV6_ADDRESS.test(word)) return notBeside("[\\da-f:]");
  if (ENDS_WITH_PORT.test(word)) return text => text.endsWith(word) || text.includes(`${word}/`);
  return text => text.includes(word);
}

/** Makes the test of whether each word of the filter is in one of some texts.
 * @param {Model} model @param {string} filter */
export function matcher(model, filter) {
  const names = new Set(
    [...model.workloads, ...model.containers, ...model.networks]
      .map(it => it.name)
      .concat(model.containers.map(it => it.host))
      .map(name => name.toLowerCase()),
  );
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const tests = words.map(word => wordMatcher(word, names));

  /** @param {(string | false | undefined)[]} texts */
  return texts => {
    const own = texts.flatMap(text => (text ? [text.toLowerCase()] : []));
    return tests.every(test => own.some(test));
  };
}

/** Keeps what matches the filter. @param {Model} model @param {string} filter @returns {Model} */
export function filterModel(model, filter) {
  if (!filter.trim()) return model;
  const matches = matcher(model, filter);
  /** @param {Party} party */
  const partyTexts = party => [
    party.name,
    shortName(party.name),
    party.node_name,
    party.network,
    ...model.addressesOf(party),
  ];
  const links = model.links.filter(({ link, from, to, port }) =>
    matches([
      ...[link.source, link.destination].flatMap(party => [
        ...partyTexts(party),
        party.kind === "outside" && "outside",
      ]),
      from.workload.name,
      to.workload.name,
      withPorts(to.workload.name, [port]),
      link.destination_ip && withPorts(link.destination_ip, [port]),
      link.source_ip,
      link.destination_ip,
      hasFailed(link) && "refused",
    ]),
  );
  const linked = new Set(links.flatMap(({ from, to }) => [from.member, to.member]));
  const containers = model.containers.filter(
    it => linked.has(it) || matches([it.workload.name, ...it.endpoints.flatMap(partyTexts)]),
  );
  const wanted = new Set(containers.map(it => it.workload));
  const workloads = model.workloads.filter(
    it => wanted.has(it) || matches([it.name, ...(it.members.length ? [] : it.networks.map(({ name }) => name))]),
  );
  return { ...model, workloads, containers, links };
}

/** What a list says in place of the entries that the filter hides. @param {number} count @param {string} noun */
export const nothingMatches = (count, noun) => `Nothing matches the filter, which hides ${plural(count, noun)}.`;
