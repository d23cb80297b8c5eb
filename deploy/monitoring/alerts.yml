# Prometheus alerting rules. Scrape all nodes of a cluster in one job whose name starts with
# "hivewire". Cluster-wide values are taken only from managers that know the leader, because the
# state of the others may be stale.
groups:
  - name: hivewire
    rules:
      - alert: HivewireError
        expr: max by (job, kind) (max_over_time(hivewire_problems{severity="error"}[2m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.job }} has the problem {{ $labels.kind }}
          description: >-
            Run `hivewire doctor` on a manager for the subject, the cause and the remedy. If it
            lists nothing, run it on the node whose hivewire_problems is not 0.

      - alert: HivewireWarning
        expr: max by (job, kind) (max_over_time(hivewire_problems{severity="warning"}[2m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.job }} has the problem {{ $labels.kind }}
          description: >-
            Run `hivewire doctor` on a manager for the subject, the cause and the remedy. If it
            lists nothing, run it on the node whose hivewire_problems is not 0.

      - alert: HivewireNotScraped
        expr: absent(up{job=~"hivewire.*"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus is not scraping any hivewire daemon
          description: >-
            No other hivewire alert can fire. Start the daemons with `hivewire daemon
            --metrics-listen HOST:9323`, or set metrics-listen in /etc/hivewire/config.toml, and
            scrape them in a job whose name starts with hivewire.

      - alert: HivewireDaemonDown
        expr: up{job=~"hivewire.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The daemon at {{ $labels.instance }} is not responding
          description: >-
            On that host, check `journalctl -u hivewire`, then run `systemctl restart hivewire`; a
            restart does not stop tasks. If the daemon is running, check the firewall and the
            address given to `hivewire daemon --metrics-listen`.

      - alert: HivewireDaemonRestarting
        expr: changes(process_start_time_seconds{job=~"hivewire.*"}[15m]) > 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The daemon at {{ $labels.instance }} keeps restarting
          description: >-
            On that host, check `journalctl -u hivewire` for the cause, check for a full disk with
            `df /var/lib/hivewire`, and run `hivewire doctor`.

      - alert: HivewireDaemonOverloaded
        expr: hivewire_event_loop_lag_seconds > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The daemon at {{ $labels.instance }} is overloaded
          description: >-
            Traffic is unaffected, but changes and failure detection are slower. On that host, check
            the CPU and disk load with `top`. Limit the CPU usage of its tasks with `hivewire
            service update --limit-cpu`, or move some to other nodes.

      - alert: HivewireNoLeader
        expr: max by (job) (hivewire_raft_leader_known or hivewire_build_info * 0) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.job }} has no leader
          description: >-
            Running tasks are unaffected, but failed tasks are not replaced and no changes can be
            made. Restore a majority of the managers: run `hivewire doctor` on each, and `hivewire
            swarm unlock` on any that is locked. Only if the majority is permanently lost, run
            `hivewire swarm init --force-new-cluster` on a remaining manager. If `hivewire node ls`
            shows a leader, Prometheus is not scraping the managers.

      - alert: HivewireFrequentElections
        expr: sum by (job) (increase(hivewire_raft_elections_won_total[15m])) > 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The leader of {{ $labels.job }} keeps changing
          description: >-
            Check the latency between managers with `hivewire gossip rtt`, and their disk and CPU
            load. To move tasks off an overloaded manager, run `hivewire node update --availability
            drain NODE`.

      - alert: HivewireSlowDisk
        expr: rate(hivewire_raft_sync_seconds_total[5m]) / rate(hivewire_raft_syncs_total[5m]) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Raft log writes at {{ $labels.instance }} take more than 250 ms
          description: >-
            A slow disk delays changes to the cluster. Move tasks off this manager with `hivewire
            node update --availability drain NODE`, or replace it with a node that has a faster
            disk: `hivewire node promote NEW`, then `hivewire node demote NODE`.

      - alert: HivewireImageCopiesMissing
        expr: >-
          max by (job, image) (hivewire_cluster_image_copies and on (job, instance)
          hivewire_raft_leader_known == 1) < on (job) group_left
          max by (job) (hivewire_cluster_image_copies_wanted)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Only {{ $value }} nodes have a copy of the image {{ $labels.image }}
          description: >-
            The image is in no registry. Find the nodes that should have it in `hivewire service
            inspect SERVICE`, and check their logs. If no copy is left, load the image again.

      - alert: HivewireGossipPathBroken
        expr: hivewire_gossip_members_relay_only > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The node at {{ $labels.instance }} cannot reach some nodes directly
          description: >-
            Traffic between the tasks of these nodes is likely to fail. On that node, list the
            affected peers with `hivewire gossip members` and test their ports with `hivewire
            doctor`. Then open those ports in the firewall.

      - alert: HivewireClockSkew
        expr: increase(hivewire_gossip_clocks_ahead_total[15m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clock at {{ $labels.instance }} is more than 10 s behind another node's
          description: >-
            Run `hivewire doctor` on that node, and `timedatectl set-ntp true` on the host with the
            wrong time.

      - alert: HivewireTunnelDown
        expr: >-
          hivewire_tunnel_last_handshake_timestamp_seconds < time() - 300 and
          rate(hivewire_tunnel_sent_bytes_total[5m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            The WireGuard tunnel from {{ $labels.instance }} to {{ $labels.hostname }} is down
          description: >-
            Open the WireGuard port (7947/udp by default) in both directions. To see a node's
            tunnels, run `hivewire network inspect --verbose NETWORK` on that node.

      - alert: HivewireDnsUpstreamFailing
        expr: >-
          rate(hivewire_dns_upstream_failures_total[5m]) > 0.2 *
          rate(hivewire_dns_forwarded_total[5m])
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Upstream DNS queries are failing at {{ $labels.instance }}
          description: >-
            Check the name servers in that host's /etc/resolv.conf, and those listed under DNSConfig
            by `hivewire service inspect SERVICE`. Resolution of service names is not affected.

      - alert: HivewireCertificateExpiring
        expr: >-
          min by (job, name) (hivewire_proxy_certificate_expiry_timestamp_seconds) - time() < 7 *
          86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.name }} expires within a week
          description: >-
            Check the renewal error with `hivewire service inspect SERVICE`; the ACME server must be
            able to reach port 443 or 80. If you supplied the certificate, replace it with `hivewire
            secret update SECRET FILE`.

      - alert: HivewireHttpErrors
        expr: >-
          sum by (job, service) (rate(hivewire_http_requests_total{code=~"5.."}[5m])) > 0.05 * sum
          by (job, service) (rate(hivewire_http_requests_total[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 5% of the requests to {{ $labels.service }} get a server error
          description: >-
            Check the tasks with `hivewire service ps SERVICE`. If the service has an access log,
            `hivewire service logs --access SERVICE` shows the requests.

      - alert: HivewireHttpSlow
        expr: >-
          histogram_quantile(0.5, sum by (job, service, le)
          (rate(hivewire_http_response_seconds_bucket[5m]))) > 2.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Half of the requests to {{ $labels.service }} take more than 2.5 seconds
          description: >-
            Check the tasks with `hivewire service logs SERVICE`, or add replicas. Exclude services
            that use long polling from this rule.
