# Prometheus alerting rules. Scrape all nodes of a cluster in one job whose name begins with "hivewire".
# Figures of the whole cluster count only from managers that know a leader: the others may be stale.
groups:
  - name: hivewire
    rules:
      - alert: HivewireNotScraped
        expr: absent(up{job=~"hivewire.*"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus scrapes no hivewire daemon
          description: >-
            The other alerts cannot fire. Start the daemons as `hivewire daemon --metrics-listen
            HOST:9323`, and scrape them in a job whose name begins with hivewire.

      - alert: HivewireDaemonDown
        expr: up{job=~"hivewire.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The daemon at {{ $labels.instance }} does not answer
          description: >-
            On that machine, read `journalctl -u hivewire`, then run `systemctl restart hivewire`; a
            restart does not stop tasks. If the daemon runs, check the firewall and the address in
            `hivewire daemon --metrics-listen`.

      - alert: HivewireDaemonRestarting
        expr: changes(process_start_time_seconds{job=~"hivewire.*"}[15m]) > 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The daemon at {{ $labels.instance }} keeps restarting
          description: >-
            On that machine, `journalctl -u hivewire` says why. Look for a full disk with `df
            /var/lib/hivewire`, and run `hivewire doctor`.

      - alert: HivewireNoLeader
        expr: max by (job) (hivewire_raft_leader_known or hivewire_build_info * 0) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.job }} has no leader
          description: >-
            Tasks keep running, but nothing is replaced or changed. Bring back more than half of the
            managers; `hivewire doctor` on each says what is wrong, and a locked one needs `hivewire
            swarm unlock`. Only if they are lost for good, run `hivewire swarm init
            --force-new-cluster` on a survivor. If `hivewire node ls` shows a leader, Prometheus
            does not scrape the managers.

      - alert: HivewireManagerMissing
        expr: >-
          sum by (job) (hivewire_raft_leader_known) < max by (job) (hivewire_raft_members and on
          (job, instance) hivewire_raft_leader_known == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.job }} lacks a manager
          description: >-
            The next failure may cost the majority. `hivewire node ls` shows which manager is
            unreachable. Bring it back, or replace it with `hivewire node demote OLD` and `hivewire
            node promote NEW`. If all are reachable, add the missing one to the targets of
            Prometheus.

      - alert: HivewireFrequentElections
        expr: sum by (job) (increase(hivewire_raft_elections_won_total[15m])) > 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The leader of {{ $labels.job }} keeps changing
          description: >-
            Check the managers' links with `hivewire gossip rtt`, and their disks and processors.
            `hivewire node update --availability drain NODE` moves the tasks off an overloaded
            manager.

      - alert: HivewireSlowDisk
        expr: rate(hivewire_raft_sync_seconds_total[5m]) / rate(hivewire_raft_syncs_total[5m]) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The manager at {{ $labels.instance }} needs over 250 ms to write its log
          description: >-
            Changes wait for this disk. Move the tasks that use it away with `hivewire node update
            --availability drain NODE`, or make a node with a faster disk a manager with `hivewire
            node promote NEW` and `hivewire node demote NODE`.

      - alert: HivewireNodeDown
        expr: >-
          max by (job) (hivewire_cluster_nodes{state="down"} and on (job, instance)
          hivewire_raft_leader_known == 1) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Nodes of {{ $labels.job }} are down
          description: >-
            `hivewire node ls` shows which. Start the machine and run `hivewire doctor` there, or
            remove it for good with `hivewire node rm --force NODE`.

      - alert: HivewireServiceDegraded
        expr: >-
          max by (job) (max_over_time(hivewire_cluster_services_degraded[2m]) and on (job, instance)
          hivewire_raft_leader_known == 1) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Services of {{ $labels.job }} lack replicas
          description: >-
            `hivewire service ls` shows which, `hivewire service ps --no-trunc SERVICE` why, and
            `hivewire service logs SERVICE` their output. `hivewire service rollback SERVICE` undoes
            a bad update.

      - alert: HivewireSessionLost
        expr: hivewire_session_connected == 0 and on (job) hivewire_raft_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The node at {{ $labels.instance }} reaches no manager
          description: >-
            It keeps its tasks but gets no changes. `hivewire doctor` there tries the managers' port
            (2377/tcp by default).

      - alert: HivewireGossipPathBroken
        expr: hivewire_gossip_members_relay_only > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The node at {{ $labels.instance }} reaches some nodes only through others
          description: >-
            Traffic between their tasks probably fails. On that node, `hivewire gossip members`
            shows which, and `hivewire doctor` tries their ports. Open the firewall between them.

      - alert: HivewireClockSkew
        expr: increase(hivewire_gossip_clocks_ahead_total[15m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clock at {{ $labels.instance }} is over ten seconds behind another node's
          description: >-
            Run `hivewire doctor` there, and `timedatectl set-ntp true` on the machine whose time is
            wrong.

      - alert: HivewireDataPlaneFailing
        expr: >-
          increase(hivewire_worker_plan_failures_total[5m]) > 0 or hivewire_worker_sandboxes_broken
          > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: The node at {{ $labels.instance }} cannot set up its networks
          description: >-
            It may send traffic to tasks that are gone. There, `journalctl -u hivewire` says what
            the kernel refuses, and `hivewire doctor` what it lacks. Meanwhile, run `hivewire node
            update --availability drain NODE` on a manager.

      - alert: HivewireTunnelDown
        expr: >-
          hivewire_tunnel_last_handshake_timestamp_seconds < time() - 300 and
          rate(hivewire_tunnel_sent_bytes_total[5m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            Encrypted traffic from {{ $labels.instance }} to {{ $labels.hostname }} gets no answer
          description: >-
            Open the port of encrypted networks (7947/udp by default) in both directions. `hivewire
            network inspect --verbose NETWORK` shows the tunnels of the node that it runs on.

      - alert: HivewireDnsUpstreamFailing
        expr: >-
          rate(hivewire_dns_upstream_failures_total[5m]) > 0.2 *
          rate(hivewire_dns_forwarded_total[5m])
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Resolvers for outside names fail at {{ $labels.instance }}
          description: >-
            Repair the name servers in that machine's /etc/resolv.conf, or those that `hivewire
            service inspect SERVICE` shows under DNSConfig. The names of services are not affected.

      - alert: HivewireCertificateExpiring
        expr: >-
          min by (job, name) (hivewire_proxy_certificate_expiry_timestamp_seconds) - time() < 7 *
          86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.name }} expires within a week
          description: >-
            `hivewire service inspect SERVICE` says why it was not renewed; the authority must reach
            port 443 or 80. Replace a certificate of your own with `hivewire secret update SECRET
            FILE`.

      - alert: HivewireNodeCondition
        expr: hivewire_node_condition == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The node at {{ $labels.instance }} reports {{ $labels.condition }}
          description: >-
            Its disk or a kernel table is nearly full, and new tasks avoid it. On that machine,
            `hivewire doctor` shows the usage and the remedy.
