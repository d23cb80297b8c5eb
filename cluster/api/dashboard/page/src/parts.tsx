// Small components that several views use. A level is never shown by color alone.
import type { Signal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { useMemo } from "preact/hooks";
import { now } from "./client";
import { duration } from "./format";
import type { Level, Service, Problem, Task } from "./model";
import { byLevel, byName, cluster } from "./store";

const CONSEQUENCES_MAX = 20;

type Children = { children: ComponentChildren };

export const Badge = ({ level, children }: { level: Level } & Children) => (
  <span class={`badge ${level}`}>
    <i class="dot" />
    {children}
  </span>
);

export const Ago = ({ at }: { at: number }) => <>{at ? `${duration(now.value - at)} ago` : "–"}</>;

export const Panel = ({ title, hint, children }: { title: string; hint?: string } & Children) => (
  <section class="panel">
    <h2>{title}</h2>
    {hint && <p class="hint">{hint}</p>}
    {children}
  </section>
);

/** A name that is truncated at the start, because the names in a stack share a prefix. */
export const Name = ({ text }: { text: string }) => (
  <strong dir="rtl">
    <bdi dir="ltr">{text}</bdi>
  </strong>
);

export const Filter = ({ label, text }: { label: string; text: Signal<string> }) => (
  <input
    type="search"
    aria-label={label}
    placeholder={label}
    value={text}
    onInput={(event) => (text.value = event.currentTarget.value)}
  />
);

export const levelOf = (problem: Problem): Level =>
  problem.severity === "error" ? "critical" : "warning";

function pageOf({ node, services }: Problem): string {
  if (node) return "#/nodes";
  return services.length ? `#/service/${services[0]}` : "#/network";
}

const Sentence = ({ of }: { of: Problem }) => (
  <>
    <i class="dot" />{" "}
    <a href={pageOf(of)}>
      <strong>{of.subject}</strong>
    </a>{" "}
    {of.cause}.
  </>
);

/** Lists the causes of some problems, each with its remedy, and with those problems below it. */
export function Problems({ of, max = Infinity }: { of: Problem[]; max?: number }) {
  const ids = new Set(of.map((problem) => String(problem.caused_by ?? problem.id)));
  const shown = [...ids].slice(0, max).flatMap((id) => cluster.problems.value.get(id) ?? []);
  return shown.length ? (
    <ul class="problems">
      {shown.map((cause) => (
        <li key={cause.id} class={`notice ${levelOf(cause)}`}>
          <Sentence of={cause} />
          <p class="remedy">
            {cause.remedy.split("`").map((text, i) => (i % 2 ? <code>{text}</code> : text))}.
          </p>
          <Consequences of={of.filter((it) => String(it.caused_by) === cause.id)} />
        </li>
      ))}
    </ul>
  ) : null;
}

const Consequences = ({ of }: { of: Problem[] }) =>
  of.length ? (
    <ul class="consequences" aria-label="Consequences">
      {of.slice(0, CONSEQUENCES_MAX).map((problem) => (
        <li key={problem.id} class={levelOf(problem)}>
          <Sentence of={problem} />
        </li>
      ))}
      {of.length > CONSEQUENCES_MAX && (
        <li>“hivewire doctor” lists {of.length - CONSEQUENCES_MAX} more.</li>
      )}
    </ul>
  ) : null;

export const Figures = ({ of }: { of: Record<string, string | number> }) => (
  <dl class="figures">
    {Object.entries(of).map(([name, value]) => (
      <div>
        <dt>{name}</dt>
        <dd>{value}</dd>
      </div>
    ))}
  </dl>
);

export const Bar = ({ label, share, text }: { label: string; share: number; text: string }) => (
  <div class="bar">
    <span>{label}</span>
    <span class="track">
      <span style={{ width: `${Math.min(100, share * 100)}%` }} />
    </span>
    <span>{text}</span>
  </div>
);

/** A table in its own scroll container, which is accessible by keyboard. */
export const Table = ({ label, head, children }: { label: string; head: string[] } & Children) => (
  <div class="scroll" role="group" aria-label={label} tabIndex={0}>
    <table>
      <thead>
        <tr>
          {head.map((name) => (
            <th scope="col">{name}</th>
          ))}
        </tr>
      </thead>
      <tbody>{children}</tbody>
    </table>
  </div>
);

/** Renders each text on its own line, and omits missing ones. */
export const Lines = ({ of }: { of: (string | undefined)[] }) => (
  <>{of.map((text) => text && <div>{text}</div>)}</>
);

/** A list of named values. Names without a value are omitted. */
export const Facts = ({ of }: { of: Record<string, ComponentChildren[]> }) => (
  <dl class="facts">
    {Object.entries(of).map(
      ([name, values]) =>
        values.length > 0 && (
          <div key={name}>
            <dt>{name}</dt>
            {values.map((value) => (
              <dd>{value}</dd>
            ))}
          </div>
        ),
    )}
  </dl>
);

/** One dot per task, most severe first. */
export function Dots({ tasks, max }: { tasks: Task[] | undefined; max: number }) {
  return useMemo(
    () => (
      <span class="dots" aria-hidden="true">
        {mostSevereFirst(tasks)
          .slice(0, max)
          .map((task) => (
            <i class={`dot ${task.level}`} title={`${task.name}: ${task.state}`} />
          ))}
        {tasks && tasks.length > max && `+${tasks.length - max}`}
      </span>
    ),
    [tasks, max],
  );
}

export const mostSevereFirst = (tasks: Task[] = []) =>
  [...tasks].sort((a, b) => byLevel(a, b) || byName(a, b));

/** Returns the color of a service. Without a problem, it is green only while all replicas run. */
export const toneOf = ({ level, activity, ready, desired }: Service): Level =>
  level === "ok" && (activity || !desired || ready < desired) ? "ended" : level;
