// Groups the daemon's endpoints and links by workload: a service, a Compose service, or else a container.

import { compareNames, portText, shortName, withPorts } from "./format.js";

/** @import { Call, EndpointTraffic, Link, MissingNode, Party, Service, State } from "./api.d.ts" */

/** `index` is its place among all networks, by name.
 * @typedef {{ name: string, isEncrypted: boolean, index: number }} Network */

/**
 * A container, or an address in the group of outside clients.
 * @typedef {object} Member
 * @property {string} key
 * @property {string} name
 * @property {string} host
 * @property {string} handle what stands for it in a URL: the name, unless another container has it too
 * @property {EndpointTraffic[]} endpoints none if it is no container, or has been removed
 * @property {Network[]} networks
 * @property {Workload} workload
 */

/**
 * Also stands for what is no container, such as an outside name.
 * @typedef {object} Workload
 * @property {string} key
 * @property {string} name
 * @property {string} [group] what stands for it in a URL, if it can be opened
 * @property {"clients" | "servers"} [end] the end of the map at which it is, if it is not of the cluster's networks
 * @property {Member[]} members
 * @property {Network[]} networks those of its containers and of its service
 * @property {Service} [service]
 */

/** @typedef {{ workload: Workload, member?: Member }} End */
/** @typedef {{ link: Link, from: End, to: End, bytes: number, port: string }} NamedLink */
/** @typedef {{ workloads: Workload[], containers: Member[], links: NamedLink[], networks: Network[] }} Model */

/** No service can have this name. */
export const OUTSIDE_CLIENTS = "(outside)";

/** @param {Call} call */
export const bytesOf = call => call.sent_bytes + call.received_bytes;

/** @param {Call} call */
export const isRefused = call => call.verdict !== "FORWARDED";

/** @template T @param {T[]} items @param {(item: T) => number} value */
export const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);

/** @template K, V @param {Map<K, V>} map @param {K} key @param {() => V} create */
export function getOrAdd(map, key, create) {
  const value = map.get(key) ?? create();
  map.set(key, value);
  return value;
}

/** @template T @param {T[]} items @param {(item: T) => unknown[]} key @returns {[T, ...T[]][]} */
export function groupBy(items, key) {
  const groups = new Map();
  for (const item of items) getOrAdd(groups, key(item).join("\n"), () => []).push(item);
  return [...groups.values()];
}

/** The hosts whose data is missing, except sleeping laptops.
 * @param {{ missing: MissingNode[], away?: string[] }} answer */
export const failedHosts = ({ missing, away }) => missing.filter(it => !away?.includes(it.node_name));

/** Gives workloads and containers their networks. Returns all of these.
 * @param {Workload[]} workloads @param {string[]} created also those without containers
 * @param {string[]} encrypted */
function assignNetworks(workloads, created, encrypted) {
  const ofMember = (/** @type {Member} */ it) => it.endpoints.flatMap(endpoint => endpoint.network ?? []);
  const ofWorkload = (/** @type {Workload} */ it) => [
    ...it.members.flatMap(ofMember),
    ...(it.service?.networks ?? []).map(network => network.name),
  ];
  const sorted = (/** @type {string[]} */ names) => [...new Set(names)].sort(compareNames);

  const all = sorted([...created, ...workloads.flatMap(ofWorkload)]).map((name, index) => ({
    name,
    isEncrypted: encrypted.includes(name),
    index,
  }));
  const byName = new Map(all.map(it => [it.name, it]));
  const networksOf = (/** @type {string[]} */ names) => sorted(names).flatMap(name => byName.get(name) ?? []);

  for (const workload of workloads) {
    workload.networks = networksOf(ofWorkload(workload));
    for (const member of workload.members) member.networks = networksOf(ofMember(member));
  }
  return all;
}

/** @param {State} state @returns {Model} */
export function buildModel({ traffic, services, networks: created, encrypted_networks }) {
  /** @type {Map<string, Workload>} */
  const workloads = new Map();
  /** @type {Map<string, Member>} */
  const members = new Map();
  /** @type {Map<string | undefined, Member>} */
  const byEndpoint = new Map();

  /** @param {string} key @param {string} name @param {Partial<Workload>} more */
  const workloadOf = (key, name, more = {}) =>
    getOrAdd(workloads, key, () => ({ key, name, members: [], networks: [], ...more }));
  /** @param {string} name */
  const groupOf = name => workloadOf(`group ${name}`, name, { group: name });
  /** @param {string} key @param {Party} party @param {Workload} workload */
  const memberOf = (key, party, workload) =>
    getOrAdd(members, key, () => {
      const name = shortName(party.name);
      const member = { key, name, host: party.node_name ?? "", handle: name, endpoints: [], networks: [], workload };
      workload.members.push(member);
      return member;
    });
  /** @param {string} key @param {Party} party @param {string | undefined} group */
  const containerOf = (key, party, group) =>
    members.get(key) ??
    memberOf(key, party, group ? groupOf(group) : workloadOf(`container ${key}`, shortName(party.name)));

  /** @param {Party} party @param {string | undefined} workloadName @param {"clients" | "servers"} end @returns {End} */
  function endOf(party, workloadName, end) {
    const group = workloadName ?? (party.kind === "service" ? party.name : party.service);
    if (party.id && party.kind === "container") {
      const member = byEndpoint.get(party.id) ?? containerOf(party.id, party, group);
      return { workload: member.workload, member };
    }
    if (group) return { workload: groupOf(group) };
    const isFoldedOutside = party.kind === "others" && party.name === "outside";
    if (end === "clients" && (party.kind === "outside" || isFoldedOutside)) {
      const workload = workloadOf(OUTSIDE_CLIENTS, "outside", { group: OUTSIDE_CLIENTS, end });
      return { workload, member: isFoldedOutside ? undefined : memberOf(`outside ${party.name}`, party, workload) };
    }
    return { workload: workloadOf(`${end} ${party.kind} ${party.name}`, party.name, { end }) };
  }

  for (const service of services) groupOf(service.name).service = service;
  // The daemon finds a Compose service by an endpoint's name, which a replica has lost to the one on another host.
  const byName = new Map(traffic.containers.map(it => [`${it.name} ${it.network}`, it]));
  const workloadOfNamesake = (/** @type {EndpointTraffic} */ it) => {
    const namesake = byName.get(`${shortName(it.name)} ${it.network}`);
    return namesake?.service ? undefined : namesake?.workload;
  };
  // A container on two networks may be a backend on only one of them.
  const grouped = (/** @type {EndpointTraffic} */ it) => it.workload ?? it.service ?? workloadOfNamesake(it);
  for (const endpoint of traffic.containers.toSorted((a, b) => Number(!grouped(a)) - Number(!grouped(b)))) {
    const member = containerOf(endpoint.container_id ?? endpoint.id, endpoint, grouped(endpoint));
    member.endpoints.push(endpoint);
    byEndpoint.set(endpoint.id, member);
  }
  const containers = [...members.values()].sort((a, b) => compareNames(a.name, b.name));
  for (const namesakes of groupBy(containers, it => [it.name]).filter(all => all.length > 1)) {
    for (const member of namesakes) member.handle = member.key.slice(0, 12);
  }
  const links = traffic.links.map(link => ({
    link,
    from: endOf(link.source, link.source_workload, "clients"),
    to: endOf(link.destination, link.destination_workload, "servers"),
    bytes: bytesOf(link),
    port: portText(link.protocol, link.destination_port),
  }));
  const networks = assignNetworks(
    [...workloads.values()],
    created.map(it => it.Name),
    encrypted_networks,
  );
  return { workloads: [...workloads.values()], containers, links, networks };
}

/** The containers that a workload has now. @param {Workload} workload */
export const containersOf = workload => workload.members.filter(member => member.endpoints.length > 0);

/** `web → db:5432`, for links between the same workloads. @param {[NamedLink, ...NamedLink[]]} links */
export function relationText(links) {
  const [{ from, to }] = links;
  return `${from.workload.name} → ${withPorts(
    to.workload.name,
    links.map(it => it.port),
  )}`;
}

/**
 * Makes the test of whether each word of the filter is in one of some texts. A whole name stands only for what has it,
 * so `web-1` does not find web-10.
 * @param {Model} model @param {string} filter
 */
export function matcher(model, filter) {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const names = new Set(
    [...model.workloads, ...model.containers, ...model.networks]
      .map(it => it.name)
      .concat(model.containers.map(it => it.host))
      .map(name => name.toLowerCase()),
  );
  /** @param {(string | false | undefined)[]} texts */
  return texts => {
    const own = texts.flatMap(text => (text ? [text.toLowerCase()] : []));
    return words.every(word => own.some(text => (names.has(word) ? text === word : text.includes(word))));
  };
}

/** Keeps what matches the filter. @param {Model} model @param {string} filter @returns {Model} */
export function filterModel(model, filter) {
  if (!filter.trim()) return model;
  const matches = matcher(model, filter);
  /** @param {Party} party */
  const partyTexts = party => [party.name, shortName(party.name), party.node_name, party.network];
  const links = model.links.filter(({ link, from, to, port }) =>
    matches([
      ...[link.source, link.destination].flatMap(party => [
        ...partyTexts(party),
        party.kind === "outside" && "outside",
      ]),
      from.workload.name,
      to.workload.name,
      withPorts(to.workload.name, [port]),
      link.destination_ip,
      (isRefused(link) || link.dry_run) && "refused",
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
