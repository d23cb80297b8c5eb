// The services grouped by stack, and the volumes that their replicas are bound to.
import { known } from "./format";
import type { Level, Service } from "./model";
import { Ago, Badge, Panel, RowName, Table, toneOf } from "./parts";
import { percentile } from "./responses";
import { byName, cluster, compare, hasResponses, nodes, rate, services, source } from "./store";

const LEVELS: Record<string, Level> = { bound: "ok", moving: "warning", "stale copy": "ended" };

export function StacksView() {
  const stacks = [...new Set(services.value.map(({ stack }) => stack))];
  const restarts = restartsByService();
  return (
    <>
      <h1>Stacks</h1>
      {!stacks.length && nodes.value.length > 0 && <p class="hint">No services yet.</p>}
      {stacks
        .sort((a, b) => Number(!a) - Number(!b) || compare(a, b))
        .map((stack) => (
          <Stack key={stack} name={stack} restarts={restarts} />
        ))}
      <Volumes />
    </>
  );
}

function Stack({ name, restarts }: { name: string; restarts: Map<string, number> }) {
  const members = services.value.filter((service) => service.stack === name);
  const hasHttp = members.some(hasResponses);
  const http = hasHttp ? ["HTTP 5xx/s", "95th percentile"] : [];
  const head = ["Service", "Replicas", "Restarts", "Conn/s", ...http, "Image", "Status"];
  return (
    <Panel title={name || "Other services"} hint={describeRelease(name)}>
      <Addresses of={members} />
      <div class="stack">
        <Table label={name ? `Stack ${name}` : "Other services"} head={head}>
          {members.map((service) => (
            <Row
              key={service.id}
              service={service}
              restarts={restarts.get(service.id)}
              hasHttp={hasHttp}
            />
          ))}
        </Table>
      </div>
    </Panel>
  );
}

function describeRelease(name: string): string {
  const { release, commit, note } = cluster.stacks.value.get(name) ?? {};
  return [release && `Release ${release}`, commit && `commit ${commit}`, note]
    .filter(Boolean)
    .join(" · ");
}

/** Lists where clients reach some services: at HTTPS hostnames, and at ports of the nodes. */
function Addresses({ of }: { of: Service[] }) {
  const addresses = of.flatMap(({ name, hostnames, ports }) => [
    ...hostnames.map((hostname) => `https://${hostname} → ${name}`),
    ...ports.map((port) => `port ${port.split(" ")[0]!.replace(":", ` → ${name}:`)}`),
  ]);
  return addresses.length ? <p class="hint">{addresses.join(" · ")}</p> : null;
}

/** Sums the counts of each service's slots. A slot's newest task has the highest count. */
function restartsByService(): Map<string, number> {
  const [slots, sums] = [new Map<string, number>(), new Map<string, number>()];
  if (!source.value?.is_manager) return sums;
  for (const { id } of services.value) sums.set(id, 0);
  for (const { service, name, node, restarts } of cluster.tasks.value.values()) {
    const isGlobal = cluster.services.value.get(service)?.mode.startsWith("global");
    const slot = `${service} ${isGlobal ? node : name}`;
    const added = Math.max(0, (restarts ?? 0) - (slots.get(slot) ?? 0));
    slots.set(slot, (slots.get(slot) ?? 0) + added);
    sums.set(service, (sums.get(service) ?? 0) + added);
  }
  return sums;
}

function Row(props: { service: Service; restarts?: number; hasHttp: boolean }) {
  const { service, restarts, hasHttp } = props;
  const traffic = cluster.traffic.value.get(service.id) ?? {};
  return (
    <tr class={service.level}>
      <RowName>
        <a href={`#/service/${service.id}`}>{service.name}</a>
      </RowName>
      <td>
        <Badge level={toneOf(service)}>
          {service.ready}/{service.desired}
        </Badge>
      </td>
      <td data-label="restarts">{known(restarts, String)}</td>
      <td data-label="conn/s">{rate(traffic.connections)}</td>
      {hasHttp && (
        <>
          <td data-label="5xx/s">
            {hasResponses(service) ? rate(traffic.responses?.["5xx"]) : "–"}
          </td>
          <td data-label="p95">
            {hasResponses(service) ? percentile(traffic.latencies, 0.95) : "–"}
          </td>
        </>
      )}
      <td class="text image">{service.image}</td>
      <td class="text">{service.problem || service.activity}</td>
    </tr>
  );
}

/** Lists all volumes, or those of the service with the given name. */
export function Volumes({ of }: { of?: string }) {
  const volumes = [...cluster.volumes.value.values()].filter((it) => !of || it.service === of);
  if (!volumes.length) return null;
  return (
    <Panel
      title="Volumes"
      hint="A replica runs only on the node that has its volume. “hivewire volume ls” also lists the volumes that no replica is bound to."
    >
      <Table label="Volumes" head={["Name", "Node", "Service", "State", "Last export"]}>
        {volumes.sort(byName).map(({ id, name, node, service, state, exported_at }) => (
          <tr key={id}>
            <RowName>{name}</RowName>
            <td>{node}</td>
            <td>
              <div class="row-name">{service || "–"}</div>
            </td>
            <td>
              <Badge level={LEVELS[state] ?? "critical"}>{state}</Badge>
            </td>
            <td>{service && !exported_at ? "never" : <Ago at={exported_at} />}</td>
          </tr>
        ))}
      </Table>
    </Panel>
  );
}
