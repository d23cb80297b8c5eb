x-rolling-update: &rolling-update
  order: start-first # start the new tasks before stopping the old ones
  parallelism: 2
  failure_action: rollback

services:
  web:
    build: {target: web}
    init: true
    deploy:
      replicas: 2
      update_config: *rolling-update
      labels:
        hivewire.https: ${DOMAIN:?set DOMAIN to the hostname of the shop}
        hivewire.https.port: "8080"
        hivewire.https.http2: "true"
  api:
    build: {target: api}
    init: true
    deploy:
      replicas: 2
      update_config: *rolling-update
      labels:
        hivewire.https: ${DOMAIN}/api
        hivewire.https.port: "8080"
        hivewire.https.http2: "true"
