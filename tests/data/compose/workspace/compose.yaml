# A PHP application: a dot in a service name, a terminal, and a volume within its source code.
services:
  app.test:
    image: example/php:8
    stdin_open: true
    tty: true
    init: true
    working_dir: /var/www
    extra_hosts: ["host.docker.internal:host-gateway"]
    volumes:
      - ./src:/var/www:cached
      - /var/www/vendor
      - ./storage:/var/www/storage
    networks: [dev]
    pre_start:
      - command: cp index.php storage/compiled.php
  mail:
    image: example/mail
    depends_on: [app.test]
    tmpfs: /spool
    security_opt: ["no-new-privileges:true"]
    logging:
      driver: json-file
      options: {max-size: 10m, max-file: "3"}
    networks: [dev]
networks:
  dev:
    driver: bridge
