services:
  traefik:
    image: traefik:v3.7
    command:
      - --entrypoints.web.address=:80
      - --providers.swarm.exposedByDefault=false
      - --providers.swarm.network=traefik_public
      - --global.checkNewVersion=false
    ports: ["8000:80"]
    # hivewire mounts its own API socket here. It grants full access, even with `:ro`.
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
    networks: [public]
    deploy:
      placement:
        constraints: [node.role == manager]

  web:
    image: nginx:stable
    networks: [public]
    deploy:
      replicas: 2
      update_config:
        order: start-first
      labels:
        traefik.enable: "true"
        # Connect to the service's VIP. Otherwise, requests fail during rolling updates, because
        # Traefik refreshes task addresses only every 15 seconds.
        traefik.swarm.lbswarm: "true"
        traefik.http.routers.web.rule: Host(`app.example.com`)
        traefik.http.services.web.loadbalancer.server.port: "80"

networks:
  public:
    name: traefik_public
