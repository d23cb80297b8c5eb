# For `promtool test rules`. Job hivewire-ok stays healthy; job hivewire fails from minute 20 on.
rule_files: [../../deploy/monitoring/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'hivewire_problems{job="hivewire-ok", instance="a", kind="replica-failed", severity="error"}', values: '0x30 1x1 0x27'}
      - {series: 'hivewire_problems{job="hivewire", instance="a", kind="replica-failed", severity="error"}', values: '0x19 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireError", alertstate="firing"})', exp_samples: []}
      - {eval_time: 35m, expr: 'count by (job) (ALERTS{alertname="HivewireError", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'hivewire_problems{job="hivewire-ok", instance="a", kind="replica-restarted", severity="warning"}', values: '0x30 1x1 0x27'}
      - {series: 'hivewire_problems{job="hivewire", instance="a", kind="replica-restarted", severity="warning"}', values: '0x19 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireWarning", alertstate="firing"})', exp_samples: []}
      - {eval_time: 35m, expr: 'count by (job) (ALERTS{alertname="HivewireWarning", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'up{job="hivewire"}', values: 1x19 stale}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireNotScraped", alertstate="firing"})', exp_samples: []}
      - {eval_time: 35m, expr: 'count by (job) (ALERTS{alertname="HivewireNotScraped", alertstate="firing"})', exp_samples: [{labels: '{}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'up{job="hivewire-ok", instance="a"}', values: '1x60'}
      - {series: 'up{job="hivewire", instance="a"}', values: '1x19 0x40'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireDaemonDown", alertstate="firing"})', exp_samples: []}
      - {eval_time: 35m, expr: 'count by (job) (ALERTS{alertname="HivewireDaemonDown", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'hivewire_event_loop_lag_seconds{job="hivewire-ok", instance="a"}', values: '0x31 5x1 0x26'}
      - {series: 'hivewire_event_loop_lag_seconds{job="hivewire", instance="a"}', values: '0x19 2x40'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireDaemonOverloaded", alertstate="firing"})', exp_samples: []}
      - {eval_time: 35m, expr: 'count by (job) (ALERTS{alertname="HivewireDaemonOverloaded", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="hivewire-ok", instance="a"}', values: '1x30 2x29'}
      - {series: 'process_start_time_seconds{job="hivewire", instance="a"}', values: '1x19 2+1x40'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireDaemonRestarting", alertstate="firing"})', exp_samples: []}
      - {eval_time: 35m, expr: 'count by (job) (ALERTS{alertname="HivewireDaemonRestarting", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'hivewire_raft_leader_known{job="hivewire-ok", instance="a"}', values: '1x60'}
      - {series: 'hivewire_raft_leader_known{job="hivewire", instance="a"}', values: '1x19 0x40'}
      - {series: 'hivewire_build_info{job="hivewire-ok", instance="a", version="1"}', values: '1x60'}
      - {series: 'hivewire_build_info{job="hivewire", instance="a", version="1"}', values: '1x60'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireNoLeader", alertstate="firing"})', exp_samples: []}
      - {eval_time: 35m, expr: 'count by (job) (ALERTS{alertname="HivewireNoLeader", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'hivewire_raft_elections_won_total{job="hivewire-ok", instance="a"}', values: '0+0x60'}
      - {series: 'hivewire_raft_elections_won_total{job="hivewire", instance="a"}', values: '0+0x19 0+1x40'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireFrequentElections", alertstate="firing"})', exp_samples: []}
      - {eval_time: 35m, expr: 'count by (job) (ALERTS{alertname="HivewireFrequentElections", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'hivewire_raft_sync_seconds_total{job="hivewire-ok", instance="a"}', values: '0+1x60'}
      - {series: 'hivewire_raft_sync_seconds_total{job="hivewire", instance="a"}', values: '0+1x19 20+50x40'}
      - {series: 'hivewire_raft_syncs_total{job="hivewire-ok", instance="a"}', values: '0+100x60'}
      - {series: 'hivewire_raft_syncs_total{job="hivewire", instance="a"}', values: '0+100x19 2000+100x40'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireSlowDisk", alertstate="firing"})', exp_samples: []}
      - {eval_time: 35m, expr: 'count by (job) (ALERTS{alertname="HivewireSlowDisk", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'hivewire_gossip_members_relay_only{job="hivewire-ok", instance="a"}', values: '0x60'}
      - {series: 'hivewire_gossip_members_relay_only{job="hivewire", instance="a"}', values: '0x19 1x40'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireGossipPathBroken", alertstate="firing"})', exp_samples: []}
      - {eval_time: 35m, expr: 'count by (job) (ALERTS{alertname="HivewireGossipPathBroken", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'hivewire_gossip_clocks_ahead_total{job="hivewire-ok", instance="a"}', values: '0+0x60'}
      - {series: 'hivewire_gossip_clocks_ahead_total{job="hivewire", instance="a"}', values: '0+0x19 0+1x40'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireClockSkew", alertstate="firing"})', exp_samples: []}
      - {eval_time: 35m, expr: 'count by (job) (ALERTS{alertname="HivewireClockSkew", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'hivewire_tunnel_last_handshake_timestamp_seconds{job="hivewire-ok", instance="a"}', values: '1x60'}
      - {series: 'hivewire_tunnel_last_handshake_timestamp_seconds{job="hivewire", instance="a"}', values: '1x19 1x40'}
      - {series: 'hivewire_tunnel_sent_bytes_total{job="hivewire-ok", instance="a"}', values: '0+0x60'}
      - {series: 'hivewire_tunnel_sent_bytes_total{job="hivewire", instance="a"}', values: '0+0x19 0+148x40'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireTunnelDown", alertstate="firing"})', exp_samples: []}
      - {eval_time: 35m, expr: 'count by (job) (ALERTS{alertname="HivewireTunnelDown", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'hivewire_dns_upstream_failures_total{job="hivewire-ok", instance="a"}', values: '0+1x60'}
      - {series: 'hivewire_dns_upstream_failures_total{job="hivewire", instance="a"}', values: '0+1x19 20+50x40'}
      - {series: 'hivewire_dns_forwarded_total{job="hivewire-ok", instance="a"}', values: '0+100x60'}
      - {series: 'hivewire_dns_forwarded_total{job="hivewire", instance="a"}', values: '0+100x19 2000+100x40'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireDnsUpstreamFailing", alertstate="firing"})', exp_samples: []}
      - {eval_time: 35m, expr: 'count by (job) (ALERTS{alertname="HivewireDnsUpstreamFailing", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'hivewire_proxy_certificate_expiry_timestamp_seconds{job="hivewire-ok", instance="a"}', values: '2000000x60'}
      - {series: 'hivewire_proxy_certificate_expiry_timestamp_seconds{job="hivewire", instance="a"}', values: '2000000x19 500000x40'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireCertificateExpiring", alertstate="firing"})', exp_samples: []}
      - {eval_time: 35m, expr: 'count by (job) (ALERTS{alertname="HivewireCertificateExpiring", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'hivewire_http_requests_total{job="hivewire-ok", instance="a", service="web", code="200"}', values: '0+100x60'}
      - {series: 'hivewire_http_requests_total{job="hivewire-ok", instance="a", service="web", code="503"}', values: '0+1x60'}
      - {series: 'hivewire_http_requests_total{job="hivewire", instance="a", service="web", code="200"}', values: '0+100x60'}
      - {series: 'hivewire_http_requests_total{job="hivewire", instance="a", service="web", code="503"}', values: '0x19 10+10x40'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireHttpErrors", alertstate="firing"})', exp_samples: []}
      - {eval_time: 40m, expr: 'count by (job) (ALERTS{alertname="HivewireHttpErrors", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'hivewire_http_response_seconds_bucket{job="hivewire-ok", instance="a", service="web", le="2.5"}', values: '0+100x60'}
      - {series: 'hivewire_http_response_seconds_bucket{job="hivewire-ok", instance="a", service="web", le="5.0"}', values: '0+100x60'}
      - {series: 'hivewire_http_response_seconds_bucket{job="hivewire-ok", instance="a", service="web", le="+Inf"}', values: '0+100x60'}
      - {series: 'hivewire_http_response_seconds_bucket{job="hivewire", instance="a", service="web", le="2.5"}', values: '0+100x19 1900x40'}
      - {series: 'hivewire_http_response_seconds_bucket{job="hivewire", instance="a", service="web", le="5.0"}', values: '0+100x60'}
      - {series: 'hivewire_http_response_seconds_bucket{job="hivewire", instance="a", service="web", le="+Inf"}', values: '0+100x60'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireHttpSlow", alertstate="firing"})', exp_samples: []}
      - {eval_time: 40m, expr: 'count by (job) (ALERTS{alertname="HivewireHttpSlow", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'hivewire_raft_leader_known{job="hivewire-ok", instance="a"}', values: '1x60'}
      - {series: 'hivewire_cluster_image_copies_wanted{job="hivewire-ok", instance="a"}', values: '2x60'}
      - {series: 'hivewire_cluster_image_copies{job="hivewire-ok", instance="a", image="web"}', values: '2x30 1x5 2x23'}
      - {series: 'hivewire_raft_leader_known{job="hivewire", instance="a"}', values: '1x60'}
      - {series: 'hivewire_cluster_image_copies_wanted{job="hivewire", instance="a"}', values: '2x60'}
      - {series: 'hivewire_cluster_image_copies{job="hivewire", instance="a", image="web"}', values: '2x19 1x40'}
    promql_expr_test:
      - {eval_time: 20m, expr: 'count by (job) (ALERTS{alertname="HivewireImageCopiesMissing", alertstate="firing"})', exp_samples: []}
      - {eval_time: 35m, expr: 'count by (job) (ALERTS{alertname="HivewireImageCopiesMissing", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
  - name: all managers are gone, and only a worker answers
    interval: 1m
    input_series:
      - {series: 'hivewire_build_info{job="hivewire", instance="w", version="1"}', values: '1x10'}
    promql_expr_test:
      - {eval_time: 9m, expr: 'count by (job) (ALERTS{alertname="HivewireNoLeader", alertstate="firing"})', exp_samples: [{labels: '{job="hivewire"}', value: 1}]}
