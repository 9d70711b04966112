services:
  player:
    image: player
    restart: always
    network_mode: host
