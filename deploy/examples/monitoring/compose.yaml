services:
  prometheus:
    image: prom/prometheus:v3.13.4
    # No port is published, because Prometheus has no authentication by default.
    # The image's default user, nobody, cannot open the API socket.
    user: root
    configs:
      - source: prometheus
        target: /etc/prometheus/prometheus.yml
      - source: alerts
        target: /etc/prometheus/alerts.yml
    volumes:
      - data:/prometheus
      # hivewire mounts its own API socket here. It grants full access, even with `:ro`.
      - /var/run/docker.sock:/var/run/docker.sock:ro
    deploy:
      placement:
        constraints: [node.role == manager]

volumes:
  data:

configs:
  prometheus:
    file: ./prometheus.yml
  alerts:
    file: ./alerts.yml
