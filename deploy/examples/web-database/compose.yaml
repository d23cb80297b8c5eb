services:
  web:
    # A web application that manages databases. Replace it with your own.
    image: adminer:4
    ports: ["8080:8080"]
    networks: [backend]

  db:
    image: postgres:15
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    # The replica stays on the node that holds this volume. No placement constraint is needed.
    volumes: ["data:/var/lib/postgresql/data"]
    networks: [backend]
    healthcheck:
      # Check over TCP: during initialization, a temporary server listens on the Unix socket.
      test: pg_isready --host 127.0.0.1 --username postgres
      interval: 5s
      start_period: 2m
    stop_grace_period: 1m

networks:
  backend:

volumes:
  data:

secrets:
  db_password:
    external: true
