# Workflow automation: an executable script initializes the database, and a job migrates it.
services:
  postgres:
    image: postgres:17
    restart: always
    volumes:
      - db:/var/lib/postgresql/data
      - ./init-data.sh:/docker-entrypoint-initdb.d/init-data.sh
    healthcheck:
      test: [CMD-SHELL, pg_isready]
      interval: 2s
      retries: 10
  migrate:
    image: example/automation
    entrypoint: /scripts/migrate.sh
    restart: "no"
    volumes: ["./scripts:/scripts:ro", "./files:/files"]
    depends_on:
      postgres: {condition: service_healthy}
  app:
    image: example/automation
    restart: always
    links: [postgres]
    volumes: ["./files:/files"]
    depends_on:
      migrate: {condition: service_completed_successfully}
volumes:
  db:
