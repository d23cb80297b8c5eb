# A photo library: paths from .env, and connections by container name.
name: photos
services:
  server:
    container_name: photos_server
    image: ghcr.io/example/photos:${VERSION:-release}
    volumes:
      - ${LIBRARY}:/usr/src/app/upload
      - /etc/localtime:/etc/localtime:ro
    env_file: [.env]
    ports: ["2283:80"]
    depends_on: [cache, database]
    restart: always
    healthcheck: {disable: false}
  cache:
    container_name: photos_redis
    image: docker.io/redis:7
    healthcheck:
      test: redis-cli ping || exit 1
      interval: 2s
    restart: always
  database:
    container_name: photos_postgres
    image: postgres:17
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    volumes:
      - ${DB_DIRECTORY}:/var/lib/postgresql/data
    shm_size: 128mb
    restart: always
