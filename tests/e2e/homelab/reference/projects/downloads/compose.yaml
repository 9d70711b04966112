services:
  transmission:
    image: transmission:3
    container_name: transmission
    restart: unless-stopped
    user: ${PUID}:${PGID}
    command: --allowed *.*.*.* --no-dht --no-portmap --watch-dir /watch --download-dir /media/downloads
    volumes:
      - ${APPDATA}/transmission:/config
      - ${DATA}/drop:/watch
      - ${DATA}/media:/media
    networks: [proxy]
    labels:
      - traefik.enable=true
      - traefik.http.routers.downloads.rule=Host(`downloads.${DOMAIN}`)
      - traefik.http.services.downloads.loadbalancer.passhostheader=false
networks:
  proxy: {external: true}
