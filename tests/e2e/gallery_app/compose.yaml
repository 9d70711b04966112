name: gallery
services:
  db:
    image: postgres:15
    environment: {POSTGRES_PASSWORD: only-for-this-test}
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck:
      test: ["CMD-SHELL", "pg_isready -h 127.0.0.1"]
      interval: 5s
      timeout: 30s
      start_period: 5m
  web:
    image: python:3.11-slim
    command: python3 /app/gallery.py
    init: true
    environment: {PGHOST: db, PGUSER: postgres, PGPASSWORD: only-for-this-test}
    volumes: ["./app:/app:ro", "uploads:/uploads", "${PHOTOS}:/photos"]
    ports: ["${PORT}:8000"]
    depends_on:
      db: {condition: service_healthy}
volumes:
  data:
  uploads:
