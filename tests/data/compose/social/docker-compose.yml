# A social network: two services write to one directory, and a third serves it.
x-app: &app
  image: ghcr.io/example/social:v4
  restart: always
  env_file: .env.production
  networks: [outside, inside]
  volumes: ["./public/system:/app/public/system"]
services:
  redis:
    image: redis:7
    restart: always
    networks: [inside]
    volumes: ["./redis:/data"]
  web:
    <<: *app
    ports: ["127.0.0.1:3001:80"]
    depends_on: [redis]
  worker:
    <<: *app
    command: serve 7433
    depends_on: [redis]
  assets:
    image: nginx
    networks: [outside]
    volumes_from: ["web:ro"]
networks:
  outside:
  inside: {internal: true}
