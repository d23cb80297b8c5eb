services:
  web:
    image: nginx:stable
    # No port is published. The HTTPS proxy of each node listens on ports 443 and 80.
    deploy:
      replicas: 2
      update_config:
        order: start-first
        failure_action: rollback
      labels:
        hivewire.https: ${DOMAIN:?set DOMAIN to the hostname of the site}
        hivewire.https.port: "80"
