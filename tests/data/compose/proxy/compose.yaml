# A reverse proxy, a backend and a database: long syntax, a file secret and bridge networks.
services:
  proxy:
    image: nginx
    volumes:
      - {type: bind, source: ./conf.d, target: /etc/nginx/conf.d, read_only: true}
      - ./site:/srv/www/site:ro
    ports: [8002:80]
    networks: [front]
    depends_on: [backend]
  backend:
    image: example/backend
    expose: [80]
    secrets: [db-password]
    networks: [front, back]
  db:
    image: postgres:17
    secrets: [db-password]
    networks: [back]
    environment: [POSTGRES_PASSWORD_FILE=/run/secrets/db-password]
networks:
  front: {driver: bridge}
  back: {driver: bridge, internal: true}
secrets:
  db-password: {file: db/password.txt}
