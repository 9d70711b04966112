services:
  traefik:
    image: traefik:3
    container_name: traefik
    restart: always
    command:
      - --providers.docker.exposedbydefault=false
      - --providers.docker.network=home_proxy
      - --providers.file.directory=/dynamic
      - --entrypoints.web.address=:80
      - --entrypoints.web.http.redirections.entrypoint.to=secure
      - --entrypoints.secure.address=:443
      - --entrypoints.secure.http.tls=true
      - --global.checknewversion=false
    ports: ["80:80", "443:443"]
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock:ro
      - ./dynamic:/dynamic:ro
      - ./certificates:/certificates
    networks: [default, home_proxy]
  login:
    image: whoami
    restart: unless-stopped
    init: true
    command: httpd -f -p 80 -h /www -c /users
    volumes: [./users:/users:ro]
    networks: [home_proxy]
    labels:
      traefik.enable: "true"
      traefik.http.routers.login.rule: Host(`login.home.example`)
      traefik.http.middlewares.login.forwardauth.address: http://login/
      traefik.http.middlewares.lan.ipallowlist.sourcerange: 127.0.0.0/8,10.0.0.0/8,172.16.0.0/12,192.168.0.0/16
networks:
  home_proxy: {external: true}
