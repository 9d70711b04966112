services:
  web:
    image: site
    restart: unless-stopped
    volumes: [books:/www/files]
    networks: [home_proxy]
    labels:
      - traefik.enable=true
      - traefik.http.routers.library.rule=Host(`library.home.example`)
volumes:
  books:
    driver_opts:
      type: cifs
      device: //192.168.1.20/media
      o: username=app,password=${NAS_PASSWORD},vers=3.0
networks:
  home_proxy: {external: true}
