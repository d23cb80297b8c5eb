# A Git forge in the old style: a version, links, a hostname and a directory within another one.
version: "2"
networks:
  forge:
    external: false
services:
  server:
    image: example/forge:1
    container_name: forge
    hostname: git.example.com
    restart: always
    networks: [forge]
    links: ["db:mysql"]
    volumes:
      - ./data:/data
      - /etc/localtime:/etc/localtime:ro
    ports: ["3002:80", "2222:22"]
  db:
    image: mariadb:11
    hostname: forge-db
    restart: always
    networks: [forge]
    volumes: ["./data/mysql:/var/lib/mysql:Z"]
