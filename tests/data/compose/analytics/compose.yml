# Web analytics: single files in a configuration directory, health conditions and an override file.
services:
  db:
    image: postgres:17
    restart: always
    volumes: ["db-data:/var/lib/postgresql/data"]
    healthcheck:
      test: [CMD-SHELL, pg_isready -U postgres]
      start_period: 1m
  events:
    image: example/columns:24
    restart: always
    volumes:
      - ./events/logs.xml:/etc/columns/config.d/logs.xml:ro
      - ./events/ipv4.xml:/etc/columns/config.d/ipv4.xml:ro
    ulimits:
      nofile: {soft: 4096, hard: 4096}
  app:
    image: ghcr.io/example/analytics:v3
    restart: always
    depends_on:
      db: {condition: service_healthy}
      events: {condition: service_started}
    environment:
      - BASE_URL=${BASE_URL:-http://localhost}
      - OPTIONAL_SETTING
volumes:
  db-data:
