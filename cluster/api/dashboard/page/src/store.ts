// The cluster's tables, and the derived values that several views share.
import { computed, effect, signal } from "@preact/signals";
import { now, table } from "./client";
import { count, UNKNOWN } from "./format";
import type * as m from "./model";

const SAMPLE_S = 2;
const SAMPLES_MAX = 1800;
const DOWN_STATES = ["down", "unreachable"];

export const cluster = {
  source: table<m.Source>(),
  viewer: table<{ may_act: boolean }>(),
  problems: table<m.Problem>(),
  nodes: table<m.Node>(),
  networks: table<m.Network>(),
  ingress: table<m.Ingress>(),
  floating: table<m.Floating>(),
  services: table<m.Service>(),
  stacks: table<m.Stack>(),
  tasks: table<m.Task>(),
  volumes: table<m.Volume>(),
  events: table<m.Event>(),
  traffic: table<m.Traffic>(),
  loads: table<m.Load>(),
  links: table<m.Link>(),
};
export const connectionError = signal("");
/** A hidden tab closes its streams, so that it causes no load on the cluster. */
export const isVisible = signal(!document.hidden);
document.addEventListener("visibilitychange", () => (isVisible.value = !document.hidden));

const RANKS = { critical: 0, warning: 1, ok: 2, ended: 3 };
export const { compare } = new Intl.Collator("en", { numeric: true });
export const byName = (a: { name: string }, b: { name: string }) => compare(a.name, b.name);
export const byLevel = (a: m.StatusRow, b: m.StatusRow) => RANKS[a.level] - RANKS[b.level];
export const sum = <T>(items: Iterable<T>, of: (item: T) => number | undefined) =>
  [...items].reduce((total, item) => total + (of(item) ?? 0), 0);

export const source = computed(() => cluster.source.value.get("self"));
export const nodes = computed(() => [...cluster.nodes.value.values()].sort(byName));
export const services = computed(() => [...cluster.services.value.values()].sort(byName));
export const networks = computed(() => [...cluster.networks.value.values()].sort(byName));
export const events = computed(() =>
  [...cluster.events.value.values()].sort((a, b) => b.at - a.at),
);
export const liveTasks = computed(() =>
  [...cluster.tasks.value.values()].filter((task) => task.level !== "ended"),
);
export const tasksOfService = grouped("service");
export const tasksOfNode = grouped("node");
export const guests = computed(() => liveTasks.value.filter((task) => task.guest).sort(byName));
export const floating = computed(() => [...cluster.floating.value.values()].sort(byName));
/** The daemon numbers them, errors first. The page has no diagnosis of its own. */
export const problems = computed(() =>
  [...cluster.problems.value.values()].sort((a, b) => compare(a.id, b.id)),
);
/** The problems that are not consequences of others. */
export const causes = computed(() => problems.value.filter((it) => it.caused_by === null));
export const isLive = computed(() => !connectionError.value && !source.value?.stale_since);
export const totals = computed(() => {
  const rows = [...cluster.traffic.value.values()];
  return {
    connections: sum(rows, (row) => row.connections),
    errors: sum(rows, (row) => row.errors),
    serverErrors: sum(rows, (row) => row.responses?.["5xx"]),
    bytes: sum(rows, (row) => row.sent_bytes),
  };
});
export const coverage = computed(() => ({
  up: nodes.value.filter((node) => !DOWN_STATES.includes(node.state)).length,
  reporting: cluster.loads.value.size,
}));
/** Formats a sum over all nodes. While some do not report, it is only a lower bound. */
export function rate(value: number | undefined, format: (value?: number) => string = count) {
  const { up, reporting } = coverage.value;
  if (connectionError.value || !reporting) return UNKNOWN;
  if (reporting >= up) return format(value);
  return value ? `≥ ${format(value)}` : UNKNOWN;
}
/** Whether the status codes and the latency of a service's responses are measured. */
export const hasResponses = (service: m.Service) =>
  service.counts_responses || !!cluster.traffic.value.get(service.id)?.responses;
export const nodeName = (id: string) => cluster.nodes.value.get(id)?.name ?? "–";

/** The totals sampled while this page was visible. The daemon keeps no history of rates. */
export const samples = signal<({ at: number } & typeof totals.value)[]>([]);
effect(() => {
  const [at, kept] = [now.value, samples.peek()];
  if (cluster.loads.peek().size && at >= (kept.at(-1)?.at ?? 0) + SAMPLE_S) {
    samples.value = [...kept.slice(1 - SAMPLES_MAX), { at, ...totals.peek() }];
  }
});

/** Groups the live tasks. An unchanged group stays the same array, and is not rendered again. */
function grouped(field: "service" | "node") {
  let before = new Map<string, m.Task[]>();
  return computed(() => {
    const groups = new Map<string, m.Task[]>();
    for (const task of liveTasks.value) {
      if (!groups.has(task[field])) groups.set(task[field], []);
      groups.get(task[field])!.push(task);
    }
    for (const [key, tasks] of groups) {
      const old = before.get(key);
      if (old?.length === tasks.length && old.every((task, i) => task === tasks[i]))
        groups.set(key, old);
    }
    return (before = groups);
  });
}
