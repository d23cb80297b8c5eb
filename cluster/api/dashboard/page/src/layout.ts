// Lays out the map: networks (hubs) in the middle, and services on both sides, or one on a phone.
// Positions depend only on names and attachments, so health and traffic changes move nothing.
import type { Service } from "./model";

/** The key of the hub for published ports and HTTPS hostnames, as in `Traffic.networks`. */
export const INGRESS = "";
const [CARD_HEIGHT, HUB_HEIGHT, GAP, NARROW_WIDTH] = [54, 48, 8, 620];

export interface Box {
  x: number;
  y: number;
  width: number;
  height: number;
}

export const hubsOf = (service: Service) => [
  ...(service.ports.length || service.hostnames.length ? [INGRESS] : []),
  ...Object.keys(service.networks),
];

/** Returns the box of each service and hub by ID. All lengths are in pixels. */
export function layout(services: Service[], hubs: string[], width: number) {
  const columns = width < NARROW_WIDTH ? 1 : 2;
  const cardWidth = columns === 1 ? width * 0.6 : Math.min(300, width * 0.3);
  const hubWidth = columns === 1 ? width * 0.27 : Math.min(170, width * 0.19);
  const ranks = new Map(connectedOrder(services, hubs).map((hub, rank) => [hub, rank]));
  const rank = (service: Service) =>
    mean(hubsOf(service).map((hub) => ranks.get(hub) ?? 0)) ?? hubs.length;
  const ordered = services
    .map((service) => ({ service, rank: rank(service) }))
    .sort((a, b) => a.rank - b.rank);

  const boxes = new Map<string, Box>();
  const heights = new Map(hubs.map((hub) => [hub, [] as number[]]));
  ordered.forEach(({ service }, i) => {
    const x = i % columns === columns - 1 ? width - cardWidth : 0;
    const y = Math.floor(i / columns) * (CARD_HEIGHT + GAP);
    boxes.set(service.id, { x, y, width: cardWidth, height: CARD_HEIGHT });
    for (const hub of hubsOf(service)) heights.get(hub)?.push(y + (CARD_HEIGHT - HUB_HEIGHT) / 2);
  });

  // Align each hub with its services, or put it below the previous hub. Unused hubs come last.
  const preferred = hubs.map((hub) => ({ hub, y: mean(heights.get(hub)!) }));
  let free = 0;
  for (const { hub, y } of preferred.sort((a, b) => (a.y ?? 1e9) - (b.y ?? 1e9))) {
    const x = columns === 1 ? 0 : (width - hubWidth) / 2;
    const top = Math.max(free, y ?? 0);
    boxes.set(hub, { x, y: top, width: hubWidth, height: HUB_HEIGHT });
    free = top + HUB_HEIGHT + 2 * GAP;
  }
  const height = Math.max(0, ...[...boxes.values()].map((box) => box.y + box.height));
  return { boxes, height, ordered: ordered.map(({ service }) => service) };
}

/** Returns the SVG path from a hub to a service. */
export function wire(hub: Box, card: Box): string {
  const [from, to] = card.x > hub.x ? [hub.x + hub.width, card.x] : [hub.x, card.x + card.width];
  const [middle, y1, y2] = [(from + to) / 2, hub.y + hub.height / 2, card.y + card.height / 2];
  return `M${from} ${y1}C${middle} ${y1} ${middle} ${y2} ${to} ${y2}`;
}

/** Orders hubs depth first along the services that join them, which keeps wires short. */
function connectedOrder(services: Service[], hubs: string[]): string[] {
  const joined = services.map(hubsOf);
  const seen = new Set<string>();
  const visit = (hub: string) => {
    if (seen.has(hub)) return;
    seen.add(hub);
    for (const others of joined) if (others.includes(hub)) others.forEach(visit);
  };
  hubs.forEach(visit);
  return [...seen];
}

const mean = (values: number[]) =>
  values.length ? values.reduce((a, b) => a + b) / values.length : undefined;
