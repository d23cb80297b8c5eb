// Each node with its tasks, and the connectivity between nodes.
import { useComputed } from "@preact/signals";
import { useMemo } from "preact/hooks";
import { ActionButton } from "./actions";
import { byteRate, count, plural } from "./format";
import type { Level, Link, Node, Task } from "./model";
import { Badge, Bar, Panel, Problems, Table, mostSevereFirst } from "./parts";
import { byLevel, cluster, floating, nodes, problems, tasksOfNode } from "./store";

const LEVELS: Record<string, Level> = { alive: "ok", relayed: "warning", suspect: "warning" };

export const NodesView = () => (
  <>
    <h1>Nodes</h1>
    <Unscheduled />
    <div class="grid">
      {[...nodes.value].sort(byLevel).map((node) => (
        <NodeCard key={node.id} node={node} />
      ))}
    </div>
    <Panel
      title="Connectivity"
      hint="Each row shows one node's gossip view of its peers: the round-trip time in milliseconds, and the traffic sent through encrypted tunnels."
    >
      <div class="matrix">
        <Table label="Connectivity" head={["From", ...nodes.value.map(({ name }) => name)]}>
          {nodes.value.map((node) => (
            <LinkRow key={node.id} node={node} />
          ))}
        </Table>
      </div>
    </Panel>
  </>
);

function Unscheduled() {
  const tasks = tasksOfNode.value.get("");
  return tasks ? (
    <Panel title="Waiting for a node">
      <Chips tasks={tasks} />
    </Panel>
  ) : null;
}

function NodeCard({ node }: { node: Node }) {
  const tasks = useComputed(() => tasksOfNode.value.get(node.id)).value;
  const load = cluster.loads.value.get(node.id);
  const held = floating.value.filter(({ holders }) => holders.includes(node.id));
  const isActive = node.availability === "active";
  const used = (share: number, total: number | null, unit: string) =>
    `${Math.round(share * 100)}%${total ? ` of ${count(total)} ${unit}` : ""}`;
  return (
    <section class={`panel node ${node.level}`}>
      <div class="title">
        <h2>{node.name}</h2>
        {!isActive && <Badge level="warning">{node.availability}</Badge>}
        <Badge level={node.level}>{node.state}</Badge>
        <ActionButton
          label={isActive ? "Drain" : "Activate"}
          subject={node.name}
          effect={
            isActive
              ? "The node's tasks are stopped and rescheduled on other nodes."
              : "The node accepts new tasks again."
          }
          body={{ action: isActive ? "drain" : "activate", id: node.id }}
        />
      </div>
      <p class="hint">
        {[
          node.role,
          node.address,
          node.version && `v${node.version}`,
          plural(tasks?.length ?? 0, "task"),
        ]
          .filter(Boolean)
          .join(" · ")}
      </p>
      {held.length > 0 && <p class="hint">Holds {held.map(({ name }) => name).join(", ")}</p>}
      <Problems of={problems.value.filter((problem) => problem.node === node.id)} />
      {!load && <p class="hint">Its load and traffic are unknown.</p>}
      {load && (
        <>
          <Bar label="CPU" share={load.cpu} text={used(load.cpu, node.cpus, "cores")} />
          <Bar
            label="Memory"
            share={load.memory}
            text={used(load.memory, (node.memory_bytes ?? 0) / 2 ** 30, "GiB")}
          />
          <p class="hint">
            {byteRate(load.received_bytes)} in · {byteRate(load.sent_bytes)} out
          </p>
        </>
      )}
      <Chips tasks={tasks} />
    </section>
  );
}

function Chips({ tasks }: { tasks?: Task[] }) {
  return useMemo(
    () => (
      <div class="chips">
        {mostSevereFirst(tasks).map((task) => (
          <a
            key={task.id}
            class={`chip ${task.level}`}
            href={`#/service/${task.service}`}
            title={task.problem || undefined}
          >
            {task.name}
            {task.guest && ` (${task.guest})`}
            {task.state !== "running" && ` ${task.state}`}
          </a>
        ))}
      </div>
    ),
    [tasks],
  );
}

function LinkRow({ node }: { node: Node }) {
  const links = cluster.links.value;
  return (
    <tr>
      <th scope="row">{node.name}</th>
      {cluster.loads.value.has(node.id) ? (
        nodes.value.map((peer) => linkCell(links.get(`${node.id} ${peer.id}`)))
      ) : (
        <td colSpan={nodes.value.length}>no report</td>
      )}
    </tr>
  );
}

function linkCell(link?: Link) {
  if (!link) return <td>–</td>;
  const [state, roundTripMs, encrypted] = link;
  return (
    <td class={LEVELS[state] ?? "critical"}>
      {state === "alive" ? (roundTripMs?.toFixed(1) ?? state) : state}
      {encrypted !== null && <small> {byteRate(encrypted)}</small>}
    </td>
  );
}
