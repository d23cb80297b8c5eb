services:
  proxy:
    image: nginx:stable
    ports: ["8081:80"]
    configs:
      - source: proxy
        target: /etc/nginx/conf.d/default.conf
    networks: [private]

  backend:
    image: nginx:stable
    networks: [private]
    deploy:
      replicas: 3

networks:
  private:
    driver_opts:
      encrypted: ""

configs:
  proxy:
    file: ./proxy.conf
