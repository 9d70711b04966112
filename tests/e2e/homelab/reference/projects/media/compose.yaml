services:
  minidlna:
    image: minidlna:1
    container_name: minidlna
    restart: unless-stopped
    user: ${PUID}:${PGID}
    volumes:
      - ${APPDATA}/minidlna:/config
      - ${DATA}/media:/media:ro
    networks: [proxy]
    labels:
      - traefik.enable=true
      - traefik.http.routers.media.rule=Host(`media.${DOMAIN}`)
      - traefik.http.services.media.loadbalancer.passhostheader=false
networks:
  proxy: {external: true}
