// The application shell: sign-in, navigation, theme, and notices about stale or partial data.
import { effect, signal } from "@preact/signals";
import { render } from "preact";
import { Confirmation } from "./actions";
import { CONNECTING, follow, isSignedOut, now, signIn } from "./client";
import { EventsView } from "./events";
import { FlowsView } from "./flows";
import { clock, duration, plural } from "./format";
import { MapView } from "./map";
import { NetworksView, NetworkView } from "./networks";
import { NodesView } from "./nodes";
import { Badge, levelOf } from "./parts";
import { ServiceView } from "./service";
import { StacksView } from "./stacks";
import {
  causes,
  cluster,
  connectionError,
  coverage,
  isLive,
  isVisible,
  nodes,
  problems,
  source,
} from "./store";

const TABS = {
  "#/": "Map",
  "#/flows": "Flows",
  "#/stacks": "Stacks",
  "#/nodes": "Nodes",
  "#/network": "Networks",
  "#/events": "Events",
};
const THEME_KEY = "hivewire theme";
const route = signal("#/");

const App = () => (
  <>
    <header>
      <span class="brand">
        <img src="icon.svg" alt="" width={24} height={24} /> hivewire
      </span>
      <nav aria-label="Views">
        {Object.entries(TABS).map(([href, name]) => (
          <a href={href} aria-current={href === route.value.split("/", 2).join("/") && "page"}>
            {name}
          </a>
        ))}
      </nav>
      <span class="status" role="status">
        <Status />
      </span>
      <button onClick={switchTheme}>Theme</button>
    </header>
    <main tabIndex={-1}>
      {isSignedOut.value ? (
        <SignedOut />
      ) : (
        <>
          <Notices />
          {source.value ? <View /> : <h1>Connecting…</h1>}
        </>
      )}
      <Confirmation />
    </main>
  </>
);

const SignedOut = () => (
  <>
    <h1>Sign in</h1>
    <p>Each link works once. Open the most recent link printed by “hivewire ui”.</p>
  </>
);

function View() {
  const [, view, id] = /^#\/(\w+)(?:\/(\w+))?$/.exec(route.value) ?? [];
  if (view === "service" && id) return <ServiceView key={id} id={id} />;
  if (view === "network") return id ? <NetworkView id={id} /> : <NetworksView />;
  if (view === "flows") return <FlowsView />;
  if (view === "stacks") return <StacksView />;
  if (view === "nodes") return <NodesView />;
  return view === "events" ? <EventsView /> : <MapView />;
}

function Status() {
  if (connectionError.value === CONNECTING) return <Badge level="ended">Connecting</Badge>;
  if (!isLive.value) return <Badge level="critical">Not live</Badge>;
  const [worst] = problems.value;
  if (!worst && !nodes.value.length) return null;
  return (
    <>
      <small>live from {source.value?.name}</small>
      <a href="#/">
        {worst ? (
          <Badge level={levelOf(worst)}>{plural(causes.value.length, "problem")}</Badge>
        ) : source.value?.is_manager ? (
          <Badge level="ok">No problems</Badge>
        ) : (
          <Badge level="ended">Partial view</Badge>
        )}
      </a>
      <Coverage />
    </>
  );
}

function Coverage() {
  const { up, reporting } = coverage.value;
  return reporting < up ? (
    <small>
      rates from {reporting} of {up} nodes
    </small>
  ) : null;
}

function Notices() {
  if (connectionError.value === CONNECTING) return null;
  if (connectionError.value) {
    return (
      <p class="notice critical">
        <strong>No connection; retrying.</strong>{" "}
        {now.value > 0 && `Showing the state as of ${clock(now.value)}.`} ({connectionError.value})
      </p>
    );
  }
  const { notice, stale_since: since } = source.value ?? {};
  if (!since) return notice ? <p class="notice ended">{notice}</p> : null;
  return (
    <p class="notice critical">
      <strong>{notice}</strong> The cluster state is at least {duration(now.value - since)} old.
      Gossip and this node's own measurements are live.
    </p>
  );
}

function switchTheme() {
  const { style } = document.documentElement;
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const next = (style.colorScheme || system) === "dark" ? "light" : "dark";
  style.colorScheme = next === system ? "" : next;
  localStorage.setItem(THEME_KEY, style.colorScheme);
}

async function navigate() {
  await signIn();
  route.value = location.hash || "#/";
  document.querySelector("main")?.focus({ preventScroll: true });
  scrollTo(0, 0);
}

document.documentElement.style.colorScheme = localStorage.getItem(THEME_KEY) ?? "";
addEventListener("hashchange", navigate);
await navigate();
effect(() => (isVisible.value ? follow("live", cluster, connectionError) : undefined));
render(<App />, document.getElementById("app")!);
