# A document archive: named volumes next to import and export directories.
services:
  broker:
    image: docker.io/library/redis:7
    restart: unless-stopped
    volumes: ["queue:/data"]
  web:
    image: ghcr.io/example/documents:latest
    restart: unless-stopped
    depends_on: [broker]
    ports: ["8000:80"]
    volumes:
      - media:/srv/media
      - ./export:/srv/export
      - ./inbox:/srv/inbox
    env_file: docker-compose.env
    environment:
      BROKER_URL: http://broker:6379
volumes:
  media:
  queue:
