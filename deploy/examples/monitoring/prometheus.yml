global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # The alerting rules expect a job name that starts with "hivewire".
  - job_name: hivewire
    dockerswarm_sd_configs:
      - host: unix:///var/run/docker.sock
        role: nodes
        port: 9323
    relabel_configs:
      - source_labels: [__meta_dockerswarm_node_hostname]
        target_label: instance
