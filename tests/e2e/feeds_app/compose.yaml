# Miniflux, a feed reader, with PostgreSQL. Nothing here knows of Formation.
name: feeds
services:
  miniflux:
    image: ${REGISTRY}/miniflux:2
    restart: unless-stopped
    ports: ["${PORT}:8080"]
    environment:
      DATABASE_URL: postgres://postgres:secret@db/postgres?sslmode=disable
      CREATE_ADMIN: 1
      ADMIN_USERNAME: admin
      ADMIN_PASSWORD: test123
    volumes: ["./theme:/theme:ro"]
    depends_on:
      db: {condition: service_healthy}
    healthcheck:
      test: [CMD, miniflux, -healthcheck, auto]
      start_period: 2m
  db:
    image: postgres:15
    restart: unless-stopped
    environment:
      POSTGRES_PASSWORD: secret
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck:
      test: [CMD, /usr/lib/postgresql/15/bin/pg_isready, -h, 127.0.0.1]
      start_period: 5m
volumes:
  data:
