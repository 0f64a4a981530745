// Groups the daemon's endpoints and links by workload: a service, a Compose service, or else a container.

import { compareNames, portText, shortName, withPorts } from "./format.js";

/** @import { Call, EndpointTraffic, Link, ListedEndpoint, MissingNode, Party, Service, State } from "./api.d.ts" */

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
 * @property {boolean} [isUnreported] whether its host does not answer, so that its traffic is unknown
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
/** @typedef {{ workloads: Workload[], containers: Member[], links: NamedLink[], networks: Network[],
 *   addressesOf: (party: Party) => string[] }} Model */

/** No service can have this name. */
export const OUTSIDE_CLIENTS = "(outside)";

/** @param {Call} call */
export const bytesOf = call => call.sent_bytes + call.received_bytes;

/** @param {Call} call */
export const isRefused = call => call.verdict !== "FORWARDED";

/** Whether a call was refused, or would have been without a dry run. @param {Call} call */
export const hasFailed = call => isRefused(call) || Boolean(call.dry_run);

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

/** The backends that take no traffic because of a fault. One that starts or drains is part of an ordinary update.
 * @param {Service | undefined} service */
export const failingBackends = service =>
  service?.backends.filter(it => ["unhealthy", "away", "off_network"].includes(it.state)) ?? [];

/** Whether a service still serves, although some of its backends have failed. @param {Service | undefined} service */
export const isDegraded = service => Boolean(service?.ready) && failingBackends(service).length > 0;

/** A container as a backend of its service, on a network where it takes no traffic if there is one.
 * @param {Member} container */
export function backendOf({ workload, endpoints }) {
  const own = workload.service?.backends.filter(({ id }) => endpoints.some(it => it.id === id)) ?? [];
  return own.find(it => it.reason) ?? own.at(0);
}

/** The container behind a backend. @param {Workload} workload @param {{ id: string }} backend */
export const containerBehind = (workload, { id }) =>
  workload.members.find(member => member.endpoints.some(it => it.id === id));

/**
 * The endpoints of the hosts that have not answered, without traffic. Only a host itself tells which of its endpoints
 * are one container, and of which workload, so that comes from its last answer, or else from the links to them.
 * @param {State} state @param {Model | undefined} previous @returns {EndpointTraffic[]}
 */
function unreportedEndpoints({ endpoints, traffic }, previous) {
  const reported = new Set(traffic.containers.map(it => it.id));
  const silentHosts = new Set(traffic.missing.map(it => it.node_name));
  const earlier = new Map(previous?.containers.flatMap(it => it.endpoints).map(it => [it.id, it]));
  const called = new Map(traffic.links.map(it => [it.destination.id, it.destination_workload]));

  /** @param {ListedEndpoint} endpoint */
  const withoutTraffic = endpoint => ({
    ...endpoint,
    kind: "container",
    workload: earlier.get(endpoint.id)?.workload ?? called.get(endpoint.id),
    container_id: earlier.get(endpoint.id)?.container_id ?? endpoint.container,
    sent_bytes_per_second: 0,
    received_bytes_per_second: 0,
    last_minute_bytes: 0,
    connections: 0,
    refused: 0,
  });
  return endpoints.filter(it => silentHosts.has(it.node_name) && !reported.has(it.id)).map(withoutTraffic);
}

/** Makes the function that gives the addresses behind a party's name. @param {State} state */
function addressBook({ endpoints, nodes, networks }) {
  const ofEndpoint = new Map(endpoints.map(it => [it.id, it.addresses]));
  /** @param {Party} party */
  return ({ kind, id, name, network }) => {
    if (kind === "host") return nodes.filter(it => it.name === name).map(it => it.vtep);
    if (kind !== "gateway") return ofEndpoint.get(id ?? "") ?? [];
    return networks.find(it => it.Name === network)?.IPAM.Config.flatMap(it => it.Gateway ?? []) ?? [];
  };
}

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

/** @param {State} state @param {Model | undefined} previous @returns {Model} */
export function buildModel(state, previous) {
  const { traffic, services, networks: created, encrypted_networks } = state;
  const unreported = new Set(unreportedEndpoints(state, previous));
  const endpoints = [...traffic.containers, ...unreported];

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
  const byName = new Map(endpoints.map(it => [`${it.name} ${it.network}`, it]));
  const workloadOfNamesake = (/** @type {EndpointTraffic} */ it) => {
    const namesake = byName.get(`${shortName(it.name)} ${it.network}`);
    return namesake?.service ? undefined : namesake?.workload;
  };
  // A container on two networks may be a backend on only one of them.
  const grouped = (/** @type {EndpointTraffic} */ it) => it.workload ?? it.service ?? workloadOfNamesake(it);
  for (const endpoint of endpoints.toSorted((a, b) => Number(!grouped(a)) - Number(!grouped(b)))) {
    const member = containerOf(endpoint.container_id ?? endpoint.id, endpoint, grouped(endpoint));
    member.endpoints.push(endpoint);
    member.isUnreported = unreported.has(endpoint);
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
  return { workloads: [...workloads.values()], containers, links, networks, addressesOf: addressBook(state) };
}

/** The containers that a workload has now. @param {Workload} workload */
export const containersOf = workload => workload.members.filter(member => member.endpoints.length > 0);

/** What the links of one relation have in common. @param {NamedLink} link */
export const workloadKeys = ({ from, to }) => [from.workload.key, to.workload.key];

/** `web → db:5432`, for links between the same workloads. @param {[NamedLink, ...NamedLink[]]} links */
export function relationText(links) {
  const [{ from, to }] = links;
  return `${from.workload.name} → ${withPorts(
    to.workload.name,
    links.map(it => it.port),
  )}`;
}
