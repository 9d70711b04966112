services:
  traefik:
    image: traefik:3
    container_name: traefik
    restart: unless-stopped
    command:
      - --providers.docker.exposedbydefault=false
      - --providers.docker.network=proxy
      - --providers.file.filename=/config/tls.yaml
      - --entrypoints.secure.address=:443
      - --entrypoints.secure.http.tls=true
      - --entrypoints.secure.http.middlewares=login@docker
      - --global.checknewversion=false
    ports: ["443:443"]
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock:ro
      - ${APPDATA}/traefik:/config
    networks: [proxy]
  login:
    image: httpd:2.4
    container_name: login
    restart: unless-stopped
    environment:
      DATABASE: host=postgres dbname=login user=login password=${DB_PASSWORD}
    volumes:
      - ./httpd.conf:/etc/httpd.conf:ro
    networks: [proxy, database]
    labels:
      - traefik.enable=true
      - traefik.http.routers.login.rule=Host(`login.${DOMAIN}`)
      - traefik.http.middlewares.login.forwardauth.address=http://login/index.html
networks:
  proxy: {external: true}
  database: {external: true}
