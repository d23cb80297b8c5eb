// The tables of the read model. rows.py, reports.py and log_view.py in ../.. describe the fields.
export type Level = "ok" | "warning" | "critical" | "ended";
export type Rates = Record<string, number>;
/** The client adds each row's key as `id`. */
export interface StatusRow {
  id: string;
  name: string;
  level: Level;
  problem: string;
}
/** See cluster/model/problems/catalog.py. */
export interface Problem {
  id: string;
  severity: "warning" | "error";
  subject: string;
  cause: string;
  remedy: string;
  node: string;
  services: string[];
  /** The `id` of the root cause, whose remedy this problem has. */
  caused_by: number | null;
}
export interface Node extends StatusRow {
  role: string;
  state: string;
  availability: string;
  zone: string;
  address: string;
  version: string;
  cpus: number | null;
  memory_bytes: number | null;
}
export interface Task extends StatusRow {
  service: string;
  node: string;
  state: string;
  since: number;
  is_serving: boolean;
  addresses: Record<string, string>;
  guest: string;
  addresses6: Record<string, string>;
  ports: string[];
  restarts: number | null;
}
export interface Service extends StatusRow {
  image: string;
  mode: string;
  version: number;
  ready: number;
  desired: number;
  networks: Record<string, string>;
  aliases: string[];
  ports: string[];
  hostnames: string[];
  counts_responses: boolean;
  stack: string;
  activity: string;
  certificate: string;
  update: { state: string; message: string; started_at: number; done: number } | null;
  can_roll_back: boolean;
  allow: string[] | null;
  egress: string[] | null;
  anti_spoofing: boolean | null;
  balance: string;
  vips6: Record<string, string>;
}
export interface Stack {
  release: number | null;
  commit: string;
  note: string;
}
export interface Network {
  id: string;
  name: string;
  subnets: string[];
  capacity: number;
  vni: number;
  is_encrypted: boolean;
  is_attachable: boolean;
  mtu: number;
}
export interface Volume {
  id: string;
  name: string;
  node: string;
  service: string;
  state: string;
  exported_at: number;
}
export interface Ingress {
  serves_ipv6: boolean;
  mtu: number | null;
}
export interface Floating extends StatusRow {
  holders: string[];
  constraints: string[];
  uses_hook: boolean;
}
export interface Event {
  id: string;
  at: number;
  lane: "update" | "fault" | "change";
  subject: string;
  text: string;
}
export interface Traffic {
  connections?: number;
  requests?: number;
  errors?: number;
  denied?: number;
  received_bytes?: number;
  sent_bytes?: number;
  networks?: Rates;
  calls?: Rates;
  responses?: Rates;
  latencies?: Rates;
}
/** See cluster/api/flows/summary.py. */
export interface Flow {
  Source: Peer;
  Destination: Peer;
  Port: string;
  Verdict: string;
  Connections: number;
}
export type Peer = { Kind: string; Name: string };
export interface Load {
  cpu: number;
  memory: number;
  received_bytes: number;
  sent_bytes: number;
  tunnels: Rates;
  disks: [mountPoint: string, usedBytes: number, sizeBytes: number][];
}
export type Link = [
  state: string,
  roundTripMs: number | null,
  encryptedBytes: number | null,
  address: string,
];
export interface Source {
  name: string;
  is_manager: boolean;
  notice: string;
  stale_since: number | null;
  events_since: number;
}
export interface Balancer {
  id: string;
  node: string;
  target: string;
  desired: number;
  actual: string[];
  missing: string[];
  unexpected: string[];
}
export interface Replica {
  health: string;
  check_output: string;
  last_line: string;
  usage: Usage | null;
}
export interface Usage {
  cpu: number | null;
  throttled: number | null;
  memory_bytes: number;
  memory_bytes_max: number | null;
  read_bytes: number | null;
  written_bytes: number | null;
}
export interface Line {
  id: string;
  task: string;
  at: number;
  text: string;
  position: number;
  is_gap: boolean;
}
