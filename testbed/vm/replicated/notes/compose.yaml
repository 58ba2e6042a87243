# Written for one machine: nothing here refers to a cluster.
services:
  web:
    image: testbed-postgres:1
    entrypoint: [sh, /site/serve.sh]
    stop_signal: SIGTERM
    stop_grace_period: 1m
    environment: [VERSION]
    volumes: ["./site:/site:ro"]
    ports: ["8080:8000"]
    depends_on:
      db: {condition: service_healthy}

  db:
    image: testbed-postgres:1
    # PostgreSQL then lets its sessions end.
    stop_signal: SIGTERM
    environment: [VERSION]
    volumes: ["data:/data"]
    healthcheck:
      test: [CMD, psql, -h, 127.0.0.1, -U, postgres, -c, "create table if not exists notes (number int)"]
      interval: 20s
      start_period: 3m

volumes:
  data:
