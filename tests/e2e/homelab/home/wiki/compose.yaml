services:
  web:
    image: site
    restart: unless-stopped
    volumes: [pages:/www/files]
    networks: [default, home_proxy]
    healthcheck: {test: "wget -qO /dev/null http://127.0.0.1/version", interval: 10s}
    labels:
      - traefik.enable=true
      - traefik.http.routers.wiki.rule=Host(`wiki.home.example`)
      - traefik.http.routers.wiki.middlewares=login
      - traefik.http.routers.admin.rule=Host(`admin.home.example`)
      - traefik.http.routers.admin.middlewares=lan
volumes:
  pages:
networks:
  home_proxy: {external: true}
