x-image: &image
  build: image
  image: pg-patroni
  init: true

x-on-three-hosts: &on-three-hosts
  replicas: 3
  placement: {max_replicas_per_node: 1}

services:
  etcd:
    <<: *image
    command: start-etcd
    hostname: "etcd-{{.Task.Slot}}"
    networks: [etcd]
    volumes: ["etcd:/data"]
    healthcheck: {test: curl -fs localhost:2379/health, interval: 5s, start_period: 5m}
    deploy: *on-three-hosts

  db:
    <<: *image
    command: start-patroni
    hostname: "db-{{.Task.Slot}}"
    networks: [default, etcd]
    secrets: [pg_password, pg_replication_password]
    volumes: ["db:/data", "./patroni.yml:/etc/patroni.yml:ro"]
    stop_grace_period: 1m
    # The primary passes this check, and so does a standby that can take over. Updates wait for it.
    healthcheck: {test: curl -fs localhost:8008/read-only-quorum, interval: 5s, start_period: 30m}
    deploy:
      <<: *on-three-hosts
      labels:
        # Only the primary passes this one. Without grep, it would pass before its promotion ends.
        hivewire.ready: >-
          curl -fs localhost:8008/primary | grep -q '"role": "primary"'

  writer:
    <<: *image
    command: write-rows
    environment:
      DATABASE_URL: postgresql://postgres@db?target_session_attrs=read-write&connect_timeout=3
    secrets: [pg_password]
    deploy: {mode: global}

networks:
  etcd: {internal: true}

volumes:
  db:
  etcd:

secrets:
  pg_password: {external: true}
  pg_replication_password: {external: true}
