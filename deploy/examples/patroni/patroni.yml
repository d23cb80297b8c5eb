scope: db
etcd3:
  hosts: [etcd-1:2379, etcd-2:2379, etcd-3:2379]
restapi:
  listen: 0.0.0.0:8008
  allowlist_include_members: true # clients of the database cannot reconfigure it

# Applies only to a new cluster. Afterward, use `patronictl edit-config`.
bootstrap:
  dcs:
    # A lost primary is replaced when its lock expires. This is Patroni's minimum.
    ttl: 20
    loop_wait: 2
    retry_timeout: 8
    # A commit is acknowledged only when a standby has it too.
    synchronous_mode: quorum
    synchronous_mode_strict: true
    postgresql:
      use_pg_rewind: true
  initdb: [data-checksums, {locale: C.UTF-8}]

postgresql:
  listen: 0.0.0.0:5432
  data_dir: /data/postgres
  pgpass: /tmp/pgpass
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}
  pg_hba:
    - local all all trust
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256
  parameters:
    shared_buffers: 128MB
    unix_socket_directories: /tmp
