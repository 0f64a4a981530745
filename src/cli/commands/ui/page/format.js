// Numbers and names for people.

/** @param {number} count @param {string} noun */
export const plural = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

/** Decimal units with three digits, as in `vxmesh top`. @param {number} bytes */
export function size(bytes) {
  const units = ["B", "kB", "MB", "GB", "TB", "PB"];
  let [value, unit] = [bytes, 0];
  for (; value >= 999.5 && unit < units.length - 1; unit++) value /= 1000;
  return `${unit ? value.toPrecision(3) : value} ${units[unit]}`;
}

/** @param {number} part @param {number} whole */
export const percent = (part, whole) => (100 * part < whole ? "<1%" : `${Math.round((100 * part) / whole)}%`);

/** Sorts web-2 before web-10. */
export const compareNames = new Intl.Collator("en", { numeric: true }).compare;

/** `a, b, c and 4 more`. @param {Iterable<string>} items */
export function firstFew(items, limit = 3) {
  const all = [...new Set(items)].sort(compareNames);
  return all.slice(0, limit).join(", ") + (all.length > limit ? ` and ${all.length - limit} more` : "");
}

/** `5432`, `53/udp`, or the name of a protocol without ports.
 * @param {string | undefined} protocol @param {number | undefined} port */
export function portText(protocol, port) {
  if (!port) return protocol ?? "";
  return !protocol || protocol.toUpperCase() === "TCP" ? String(port) : `${port}/${protocol.toLowerCase()}`;
}

/** `db:5432`, `[fd00::7]:53/udp` or `db (ICMPv4)`. @param {string} name @param {Iterable<string>} ports of `portText` */
export function withPorts(name, ports) {
  const list = firstFew([...ports].filter(Boolean), 2);
  if (!list) return name;
  if (!/^\d/.test(list)) return `${name} (${list})`;
  return `${name.includes(":") ? `[${name}]` : name}:${list}`;
}

/** Docker's names and the hosts of the endpoints that are named after their ids, as Compose's replicas can be. A
 * removed one stays, because its traffic is still shown. @type {Map<string, { name: string, host: string }>} */
const containerNames = new Map();

/** @param {Record<string, { name: string, host: string }>} names */
export function addContainerNames(names) {
  for (const [endpoint, container] of Object.entries(names)) containerNames.set(endpoint, container);
}

/** What the page shows for an endpoint: Docker's name, without the task id that ends it in a swarm.
 * @param {string} name */
export const shortName = name => (containerNames.get(name)?.name ?? name).replace(/\.[a-z0-9]{25}$/, "");

/** The same where no host is shown, so that a replica differs from its namesake. @param {string} name */
export function nameWithHost(name) {
  const host = containerNames.get(name)?.host;
  return host ? `${shortName(name)} (${host})` : shortName(name);
}

/** A rule's subject, such as `container:web`. @param {string} subject */
export function subjectText(subject) {
  const endpoint = subject.replace(/^container:/, "");
  return containerNames.has(endpoint) ? `container:${nameWithHost(endpoint)}` : subject;
}

/** The largest unit only. @param {number} seconds */
export function duration(seconds) {
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  return seconds < 86400 ? `${Math.floor(seconds / 3600)} h` : plural(Math.floor(seconds / 86400), "day");
}

/** `1 of 2 ready`. @param {{ ready: number, backends: unknown[] }} service */
export const readyText = ({ ready, backends }) => `${ready} of ${backends.length} ready`;

/** `Hosts (4)`, or `Hosts (1 of 4)` under a filter. @param {string} title @param {number} shown @param {number} all */
export const counted = (title, shown, all) => `${title} (${shown === all ? all : `${shown} of ${all}`})`;
