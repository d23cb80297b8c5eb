# Metrics and dashboards: configuration directories without :ro, for users other than root.
services:
  prometheus:
    image: prom/prometheus
    container_name: prometheus
    user: nobody
    restart: unless-stopped
    volumes:
      - ./prometheus:/etc/prometheus
      - metrics:/prometheus
  grafana:
    image: grafana/grafana
    container_name: grafana
    user: "1000"
    ports: ["3000"]
    restart: unless-stopped
    volumes:
      - ./grafana/provisioning/:/etc/grafana/provisioning/
volumes:
  metrics: {}
