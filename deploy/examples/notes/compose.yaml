x-app: &app
  build: app
  image: notes-app
  environment:
    DOMAIN: ${DOMAIN:?set DOMAIN to the hostname of the application}
  secrets: [db_password, django_key]

x-after-migration: &after-migration
  migrate: {condition: service_completed_successfully}

x-restic: &restic
  build: backup
  image: notes-backup
  environment:
    RESTIC_REPOSITORY: ${BACKUP_REPOSITORY:?set BACKUP_REPOSITORY to sftp:USER@HOST:DIRECTORY}
    SNAPSHOT: ${RESTORE_SNAPSHOT:-latest}
  secrets: [db_password, restic_password, {source: ssh_key, uid: "0", gid: "0", mode: 0400}]
  volumes: ["./known_hosts:/etc/ssh/ssh_known_hosts:ro"]

services:
  db:
    image: postgres:15
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: pg_isready -h localhost -U postgres, start_period: 2m}
    deploy:
      placement: {constraints: [node.labels.disk == database]}
  migrate:
    <<: *app
    command: django-admin migrate
    restart: "no"
    depends_on:
      db: {condition: service_healthy}
  web:
    <<: *app
    command: gunicorn --bind :8000 --threads 4 django.core.wsgi:get_wsgi_application()
    volumes: ["uploads:/uploads"]
    depends_on: *after-migration
    healthcheck: {test: curl -fs localhost:8000/health, start_period: 2m}
    deploy:
      replicas: 2
      update_config: {order: start-first, failure_action: rollback}
      placement: &not-on-database {constraints: [node.labels.disk != database]}
      labels:
        hivewire.https: ${DOMAIN}
        hivewire.https.port: "8000"
        hivewire.shared-volumes: "true"
  worker:
    <<: *app
    command: python3 -m notes.worker
    init: true
    volumes: ["uploads:/uploads:ro"]
    depends_on: *after-migration
    deploy:
      placement: *not-on-database

jobs:
  backup:
    <<: *restic
    command: backup
    triggers:
      schedule: [{cron: "${BACKUP_SCHEDULE:-30 2 * * *}"}]
  restore:
    <<: *restic
    command: restore
    triggers: {manual: true}

volumes:
  data:
  uploads:

secrets:
  db_password: {file: secrets/db_password}
  django_key: {file: secrets/django_key}
  restic_password: {file: secrets/restic_password}
  ssh_key: {file: secrets/ssh_key}
