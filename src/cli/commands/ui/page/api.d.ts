// The fields of the daemon's JSON that the page reads. `src/api/` documents them.

export interface Party {
  kind: string;
  name: string;
  id?: string;
  network?: string;
  node_name?: string;
  service?: string;
}

export interface EndpointTraffic extends Party {
  id: string;
  workload?: string;
  container_id?: string;
  sent_bytes_per_second: number;
  received_bytes_per_second: number;
  last_minute_bytes: number;
  connections: number;
  refused: number;
}

/** `ListedEndpoint` in `mod.rs`. */
export interface ListedEndpoint {
  id: string;
  name: string;
  network: string;
  node_name: string;
  addresses: string[];
  service?: string;
  container?: string;
}

/** What links and flows have in common. */
export interface Call {
  source: Party;
  destination: Party;
  source_workload?: string;
  destination_workload?: string;
  destination_service?: { name: string };
  verdict: string;
  reason?: string;
  rule?: string;
  rule_id?: string;
  dry_run?: boolean;
  sent_bytes: number;
  received_bytes: number;
}

export interface Link extends Call {
  source_ip?: string;
  destination_ip?: string;
  protocol?: string;
  destination_port?: number;
  connections: number;
  last_seen_seconds?: number;
}

export interface Flow extends Call {
  time: string;
  l4: Record<string, { destination_port?: number }>;
  open: boolean;
  state?: string;
}

export interface MissingNode {
  node_name: string;
  reason: string;
}

export interface Flows {
  flows: Flow[];
  missing: MissingNode[];
  away?: string[];
}

export interface Published {
  published?: number;
  target: number;
  protocol: string;
}

export interface Service {
  name: string;
  published: Published[];
  networks: { name: string; vips: string[] }[];
  ready: number;
  backends: { id: string; name: string; node: string; state: string; reason?: string }[];
}

export interface Endpoint {
  network: string;
  addresses: string[];
  aliases: string[];
  published?: Published[];
  warnings?: string[];
}

export interface Policy {
  rules: { id: string; subject: string; action: string; direction: string; target: string; dry_run?: boolean }[];
  warnings?: string[];
}

export interface Explanation {
  steps: { step: string; node_name: string; result: string; found: string }[];
  problem?: string;
  command?: string;
}

export interface Problem {
  what: string;
  seconds: number;
  summary?: string;
  effect?: string;
  cause?: string;
  remedies?: { when?: string; action: string }[];
  hosts: string[];
}

export interface Host {
  id: string;
  name: string;
  this: boolean;
  state: string | { down?: { seconds: number } };
  away?: boolean;
  drained?: boolean;
  vtep: string;
  behind_nat?: boolean;
  version: string;
  endpoints: number;
  path?: { relay?: string };
  protection?: { encrypted: boolean; explanation: string };
  data?: { round_trip: number | null; silent: number | null; arrives: boolean } | null;
  loss?: { percent: number; lasting: boolean };
}

/** `ShownHost` in `cluster_view.rs`. */
export interface HostStatus {
  id: string;
  name: string;
  label: string;
  checked: boolean;
  problems: number;
}

export interface NetworkDetails {
  Name: string;
  Internal: boolean;
  IPAM: { Config: { Subnet: string; Gateway?: string }[] };
}

/** `WebUiState` in `mod.rs`. */
export interface State {
  node: string;
  status: { hosts: HostStatus[]; problems: Problem[]; notes: string[] };
  encrypted_networks: string[];
  nodes: Host[];
  networks: NetworkDetails[];
  policy: Policy;
  services: Service[];
  traffic: {
    containers: EndpointTraffic[];
    links: Link[];
    missing: MissingNode[];
    away?: string[];
    warnings?: string[];
  };
  endpoints: ListedEndpoint[];
  container_names: Record<string, { name: string; host: string }>;
}
