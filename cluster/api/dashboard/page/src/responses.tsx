// Shows the status codes and the latency of the requests that HAProxy routes to a service.
import { count } from "./format";
import type { Traffic } from "./model";
import { Figures, Panel } from "./parts";

/** Returns the bound of the latency bucket that a share of the requests does not exceed. */
function percentile(latencies: Record<string, number>, share: number): string {
  const buckets = Object.entries(latencies)
    .map(([bound, rate]) => ({ bound: Number(bound), rate }))
    .sort((a, b) => a.bound - b.bound);
  let left = share * buckets.reduce((sum, { rate }) => sum + rate, 0);
  const bound = buckets.find(({ rate }) => (left -= rate) <= 0)?.bound;
  if (bound === undefined) return "–";
  if (!isFinite(bound)) return "> 10 s";
  return bound < 1000 ? `≤ ${bound} ms` : `≤ ${bound / 1000} s`;
}

export function Responses({ traffic: { responses = {}, latencies = {} } }: { traffic: Traffic }) {
  return (
    <Panel title="HTTP responses" hint="Latency is the time until the response's headers.">
      <Figures
        of={{
          "2xx/s": count(responses["2xx"]),
          "3xx/s": count(responses["3xx"]),
          "4xx/s": count(responses["4xx"]),
          "5xx/s": count(responses["5xx"]),
          "Median latency": percentile(latencies, 0.5),
          "95th percentile": percentile(latencies, 0.95),
        }}
      />
    </Panel>
  );
}
