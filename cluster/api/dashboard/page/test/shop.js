// A Compose file of twenty small services, some of which call each other; all are busybox.
const NETWORKS = {
  web: "front",
  admin: "front",
  assets: "front",
  search: "front",
  gateway: "front back",
  auth: "front back",
  cart: "back",
  catalog: "back",
  payments: "back",
  shipping: "back",
  orders: "back data",
  stock: "back data",
  postgres: "data",
  redis: "data",
  backup: "data",
  queue: "data jobs",
  mailer: "jobs",
  invoices: "jobs",
  reports: "jobs",
  cron: "jobs",
};
const CALLS = {
  web: "gateway search",
  gateway: "cart payments orders",
  orders: "postgres redis",
  mailer: "queue",
};
const REPLICAS = { web: 3, gateway: 2, payments: 3 };

/** payments.2 fails its health check once the file `outage` exists in the shared directory. */
export function shop(shared) {
  const services = {};
  for (const [name, networks] of Object.entries(NETWORKS)) {
    const calls = `for i in $$(seq 900); do for s in ${CALLS[name]}; do busybox wget -qO /dev/null http://$$s/passwd; done; sleep 1; done &`;
    services[name] = {
      image: "host",
      command: [
        "sh",
        "-c",
        `echo '<b>listening</b>'; ${CALLS[name] ? calls : ""} exec busybox httpd -fv -p 0.0.0.0:80 -h /etc`,
      ],
      networks: networks.split(" "),
      stop_grace_period: "100ms",
      deploy: { replicas: REPLICAS[name] ?? 1 },
    };
  }
  services.web.ports = ["18420:80"];
  services.payments.environment = { SLOT: "{{.Task.Slot}}" };
  services.payments.healthcheck = {
    test: `if [ $$SLOT = 2 -a -e ${shared}/outage ]; then echo database timeout; exit 1; fi; echo fine`,
    interval: "1s",
    retries: 10000,
  };
  return {
    services,
    networks: { front: {}, back: {}, data: { driver_opts: { encrypted: "" } }, jobs: {} },
  };
}
