# Values for the supported keys. Each scalar in turn is replaced with an empty string, except
# for the keys in `x-required`, without which the file is rejected.
service:
  build:
    context: sub
    dockerfile: D
    target: t
    network: host
    args: {A: a}
    labels: [A=a]
    cache_from: [c]
    cache_to: [c]
    platforms: [linux/amd64]
    tags: ["t:1"]
    shm_size: 1m
    no_cache: true
    pull: true
    isolation: default
    secrets: [{source: first, target: t}]
  cap_add: [KILL]
  cap_drop: [KILL]
  command: [a]
  configs: [{source: first, target: /t, uid: "1", gid: "1", mode: "0400"}]
  container_name: other
  cpus: 1
  depends_on: {db: {condition: service_healthy, required: false}}
  deploy:
    mode: replicated
    endpoint_mode: dnsrr
    replicas: 2
    labels: {A: a}
    placement: {constraints: [node.id==a], max_replicas_per_node: 1}
    resources: {limits: {cpus: 1, memory: 1g, pids: 9}, reservations: {cpus: 1, memory: 1g}}
    restart_policy: {condition: any, delay: 1s, max_attempts: 1, window: 1s}
    update_config: {parallelism: 2, delay: 1s, failure_action: pause, max_failure_ratio: 0.5}
    rollback_config: {monitor: 1s, order: stop-first}
  dns: 10.0.0.1
  dns_opt: [rotate]
  dns_search: [a.test]
  entrypoint: a
  env_file: [one.env, {path: two.env, format: raw, required: true}]
  environment: [A=a]
  extra_hosts: ["h:10.0.0.1"]
  group_add: [mail]
  healthcheck:
    {test: a, interval: 1s, timeout: 1s, retries: 1, start_period: 1s, start_interval: 1s, disable: false}
  hostname: h
  init: true
  labels: {A: a}
  links: [db]
  logging: {driver: local, options: {tag: a}}
  mem_limit: 1g
  mem_reservation: 1g
  network_mode: host
  networks: {front: {aliases: [p]}}
  oom_score_adj: 1
  pids_limit: 9
  ports:
    - "81:81"
    - {target: 80, published: 80, protocol: udp, mode: host, name: p}
    - {target: 80, published: 82, x-required: [published], host_ip: 127.0.0.1}
  read_only: true
  restart: always
  scale: 2
  secrets: [second, {source: first, target: t, uid: "1", gid: "1", mode: "0400"}]
  security_opt: [no-new-privileges]
  shm_size: 1m
  stdin_open: true
  stop_grace_period: 1s
  stop_signal: SIGINT
  sysctls: [a=1]
  tmpfs: /t
  tty: true
  ulimits: {nofile: 1, nproc: {soft: 1, hard: 2}}
  user: u
  volumes:
    - data:/a
    - {type: volume, x-required: [target], source: data, target: /b, read_only: true, volume: {nocopy: true}}
    - {type: bind, x-required: [source, target], source: /c, target: /c, bind: {propagation: rslave}}
    - {type: tmpfs, x-required: [target], target: /d, tmpfs: {size: 1m, mode: 448}}
  working_dir: /w
networks:
  name: other
  driver: overlay
  driver_opts: {encrypted: "true"}
  attachable: true
  internal: true
  enable_ipv6: true
  external: false
  labels: {A: a}
  ipam: {driver: default, config: [{subnet: 10.0.0.0/24, gateway: 10.0.0.1, ip_range: 10.0.0.0/25}]}
volumes: {name: other, driver: local, driver_opts: {o: bind}, labels: {A: a}, external: false}
secrets: {name: other, file: one.env, x-required: [file], labels: {A: a}, template_driver: golang}
configs: {name: other, content: a, labels: {A: a}}
