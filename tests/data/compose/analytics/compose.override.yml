services:
  app:
    ports: ["127.0.0.1:8001:80"]
    environment: [BASE_URL=https://stats.example.com]
