# Uses every key that the Compose reference lists as supported. See test_support_matrix.py.
name: app
include:
  - {path: other.yaml, env_file: a.env, project_directory: elsewhere}
services:
  web:
    image: nginx
    build:
      context: src
      dockerfile: Containerfile
      additional_contexts: {assets: ../assets}
      args: {A: a}
      cache_from: [example.com/cache]
      cache_to: [example.com/cache]
      extra_hosts: ["host:192.0.2.2"]
      labels: {a: b}
      network: host
      no_cache: true
      no_cache_filter: [base]
      platforms: [linux/amd64]
      pull: true
      secrets: [{source: first, target: token}]
      shm_size: 1m
      ssh: [default]
      tags: ["nginx:1"]
      target: final
      ulimits: {nofile: {soft: 1, hard: 2}}
    cap_add: [NET_ADMIN]
    cap_drop: [CHOWN]
    devices: [{source: /dev/ttyUSB0, target: /dev/zigbee, permissions: r}]
    command: [serve]
    entrypoint: [/init]
    configs: [&file {source: first, target: /f, uid: "1", gid: "2", mode: "0400"}, outer]
    secrets: [*file, outer]
    depends_on:
      db: {condition: service_healthy}
      absent: {condition: service_started, required: false}
    pre_start:
      - command: migrate
        entrypoint: /step
        env_file: [{path: a.env, format: raw}, {path: absent.env, required: false}]
        environment: {C: c}
        image: tools
        per_replica: false
        user: root
        working_dir: /tmp
    dns: [192.0.2.1]
    dns_opt: [rotate]
    dns_search: [example.com]
    env_file: [{path: a.env, format: raw}, {path: absent.env, required: false}]
    environment: {B: b}
    extra_hosts: ["host:192.0.2.2"]
    group_add: [staff]
    label_file: a.env
    healthcheck:
      {test: "true", interval: 1s, timeout: 2s, retries: 7, start_period: 3s, start_interval: 4s}
    hostname: web
    container_name: site
    links: ["db:database"]
    init: true
    labels: {a: b}
    logging: {driver: local, options: {max-size: 1m}}
    networks: {first: {aliases: [www]}, outer: {}}
    oom_score_adj: 5
    ports: [{name: dns, mode: host, host_ip: 0.0.0.0, target: 53, published: 54, protocol: udp}]
    read_only: true
    security_opt: [no-new-privileges]
    shm_size: 1g
    stdin_open: true
    stop_grace_period: 3s
    stop_signal: SIGINT
    sysctls: {net.core.somaxconn: 9}
    tmpfs: ["/run:rw,size=1m"]
    tty: true
    ulimits: {nofile: {soft: 10, hard: 20}}
    user: nobody
    working_dir: /srv
    volumes:
      - type: bind
        source: /a
        target: /a
        read_only: true
        bind: {propagation: rslave, create_host_path: true, recursive: disabled}
      - {type: volume, source: first, target: /b, volume: {nocopy: true, labels: {c: d}}}
      - {type: tmpfs, target: /c, tmpfs: {size: 1m, mode: 448}}
      - outer:/d:rw
    deploy:
      replicas: 2
      labels: {a: b}
      placement:
        constraints: [node.role==worker]
        preferences: [{spread: node.labels.zone}]
        max_replicas_per_node: 1
      resources:
        limits: {cpus: "2", memory: 2g, pids: 9}
        reservations:
          cpus: "1"
          memory: 1g
          generic_resources: [{discrete_resource_spec: {kind: gpu, value: 1}}]
      restart_policy: {condition: on-failure, delay: 1s, max_attempts: 2, window: 3s}
      update_config: &update
        parallelism: 2
        delay: 1s
        failure_action: continue
        monitor: 9s
        max_failure_ratio: 0.5
        order: start-first
      rollback_config: *update
  db:
    extends: {file: base.yaml, service: base}
    cpus: 1
    mem_limit: 2g
    mem_reservation: 1g
    pids_limit: 9
    restart: always
    scale: 3
    volumes_from: [agent]
    healthcheck: {disable: true}
  agent: {image: agent, volumes: ["/e:/e"], deploy: {mode: global, endpoint_mode: dnsrr}}
  capped: {image: a, cpu_quota: 10000, cpu_period: 50000, platform: linux/arm64/v8}
  debug: {image: debug, profiles: [debug]}
  inline:
    build: {dockerfile_inline: FROM scratch}
    network_mode: none
networks:
  first:
    name: renamed
    driver: overlay
    driver_opts: {encrypted: "true"}
    attachable: true
    internal: true
    enable_ipv6: true
    labels: {a: b}
    ipam:
      driver: default
      config: [{subnet: 10.9.0.0/16, ip_range: 10.9.1.0/24, aux_addresses: {nas: 10.9.1.200}, gateway: 10.9.0.9}]
  outer: &outer {external: {name: shared}}
volumes:
  first: {name: renamed, driver: local, driver_opts: {type: tmpfs, device: tmpfs}, labels: {a: b}}
  outer: *outer
secrets:
  first: &object {name: renamed, file: a.env, labels: {a: b}, template_driver: golang}
  variable: {environment: VALUE}
  outer: *outer
configs:
  first: *object
  variable: {environment: VALUE}
  inline: {content: text}
  outer: *outer
jobs:
  nightly: {image: a, triggers: {schedule: ["0 3 * * *"]}}
