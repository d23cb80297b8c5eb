# A stack with an image, a volume, a secret and a health check.
services:
  web:
    image: busybox
    command: sh -c 'cp /run/secrets/message /site/index.html && exec httpd -f -h /site'
    ports: ["8088:80"]
    volumes: ["site:/site"]
    secrets: [message]
    healthcheck:
      test: wget -q -O /dev/null http://127.0.0.1/
    deploy:
      replicas: 2
      labels: {hivewire.node-bound: "false"}  # the volume is refilled at each start
volumes:
  site:
secrets:
  message:
    file: ./message.txt
