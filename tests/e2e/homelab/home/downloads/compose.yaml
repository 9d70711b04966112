services:
  vpn:
    image: wireguard
    restart: unless-stopped
    cap_add: [NET_ADMIN]
    devices: [/dev/net/tun]
    sysctls: [net.ipv4.conf.all.src_valid_mark=1]
    volumes: [./config:/config]
    networks: [home_proxy]
    healthcheck: {test: "test -e /run/up", interval: 5s, start_period: 2m}
    labels:
      - traefik.enable=true
      - traefik.http.routers.downloads.rule=Host(`downloads.home.example`)
      - traefik.http.routers.downloads.middlewares=lan,login
      - traefik.http.services.downloads.loadbalancer.server.port=80
  client:
    image: site
    restart: unless-stopped
    network_mode: service:vpn
    depends_on:
      vpn: {condition: service_healthy}
networks:
  home_proxy: {external: true}
