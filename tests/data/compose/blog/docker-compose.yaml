# A blog behind a web server: $PWD, and a shipped theme within a volume.
services:
  caddy:
    image: caddy:2
    restart: unless-stopped
    cap_add: [NET_ADMIN]
    ports: ["8003:80", "8443:443", "8443:443/udp"]
    volumes:
      - $PWD/Caddyfile:/etc/caddy/Caddyfile
      - ${PWD}/caddy_data:/data
  blog:
    image: example/blog:5
    restart: unless-stopped
    volumes:
      - ./content:/var/lib/blog/content
      - ./theme:/var/lib/blog/content/themes/own:ro
    environment:
      database__client: sqlite3
      mail__options__secure: false
