// Shows the status codes and the latency of the HTTP requests to a service.
import { UNKNOWN } from "./format";
import type { Traffic } from "./model";
import { Figures, Panel } from "./parts";
import { connectionError, rate } from "./store";

/** Returns the bound of the latency bucket that a share of the requests does not exceed. */
export function percentile(latencies: Record<string, number> = {}, share: number): string {
  const buckets = Object.entries(latencies)
    .map(([bound, requests]) => ({ bound: Number(bound), requests }))
    .sort((a, b) => a.bound - b.bound);
  let left = share * buckets.reduce((sum, { requests }) => sum + requests, 0);
  const bound = buckets.find(({ requests }) => (left -= requests) <= 0)?.bound;
  if (bound === undefined || connectionError.value) return UNKNOWN;
  if (!isFinite(bound)) return "> 10 s";
  return bound < 1000 ? `≤ ${bound} ms` : `≤ ${bound / 1000} s`;
}

export function Responses({ traffic: { responses = {}, latencies } }: { traffic: Traffic }) {
  return (
    <Panel title="HTTP responses" hint="Latency is the time until the response's headers.">
      <Figures
        of={{
          "2xx/s": rate(responses["2xx"]),
          "3xx/s": rate(responses["3xx"]),
          "4xx/s": rate(responses["4xx"]),
          "5xx/s": rate(responses["5xx"]),
          "Median latency": percentile(latencies, 0.5),
          "95th percentile": percentile(latencies, 0.95),
        }}
      />
    </Panel>
  );
}
