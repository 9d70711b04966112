services:
  miniflux:
    image: miniflux/miniflux:2
    container_name: miniflux
    restart: unless-stopped
    environment:
      DATABASE_URL: postgres://miniflux:${DB_PASSWORD}@postgres/miniflux?sslmode=disable
      RUN_MIGRATIONS: 1
      CREATE_ADMIN: 1
      ADMIN_USERNAME: ann
      ADMIN_PASSWORD: sesame
    networks: [proxy, database]
    healthcheck:
      test: [CMD, miniflux, -healthcheck, auto]
      start_period: 2m
    labels:
      - traefik.enable=true
      - traefik.http.routers.feeds.rule=Host(`feeds.${DOMAIN}`)
networks:
  proxy: {external: true}
  database: {external: true}
