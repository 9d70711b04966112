services:
  fossil:
    image: fossil:2
    container_name: fossil
    restart: unless-stopped
    user: ${PUID}:${PGID}
    volumes:
      - ${APPDATA}/fossil:/config
    networks: [proxy]
    healthcheck:
      test: wget -qO /dev/null http://127.0.0.1:8080/wcontent
      start_period: 2m
    labels:
      - traefik.enable=true
      - traefik.http.routers.wiki.rule=Host(`wiki.${DOMAIN}`)
networks:
  proxy: {external: true}
