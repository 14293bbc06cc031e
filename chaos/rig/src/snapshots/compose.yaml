# The app of `palisade-chaos snapshots`. The rig sets the variables.
name: shop

services:
  web:
    image: python:3-slim
    command: [python3, -u, /web.py, serve, "${RELEASE}"]
    environment: {FILES: "${FILES}"}
    restart: always
    init: true
    volumes: ["./web.py:/web.py:ro", "uploads:/uploads", "sqlite:/sqlite"]
    expose: ["8000"]
    depends_on:
      postgres: {condition: service_healthy}
      mariadb: {condition: service_healthy}
    healthcheck: &health
      test: [CMD, busybox, wget, -qO-, "http://127.0.0.1:8000/"]
      interval: 3s
      start_period: 30m
    x-palisade:
      routes: [{host: shop.localhost}]
      placement: {includes: [chaos-2]}

  mariadb:
    image: python:3-slim
    command:
      - sh
      - -ec
      - |
        server='/usr/sbin/mariadbd --no-defaults --user=root --datadir=/data --socket=/tmp/socket --innodb-log-file-size=8M'
        [ -d /data/shop ] || echo 'CREATE DATABASE shop;' | $$server --bootstrap
        exec $$server --skip-grant-tables --skip-name-resolve
    restart: always
    volumes: ["mariadb:/data"]
    expose: ["3306"]
    healthcheck:
      <<: *health
      test: [CMD, mariadb, --host=127.0.0.1, --execute=SELECT 1]
    x-palisade:
      placement: {includes: [chaos-2]}

  postgres:
    image: postgres:17
    environment: {POSTGRES_PASSWORD: example}
    restart: always
    stop_signal: SIGINT
    volumes: ["postgres:/var/lib/postgresql/data"]
    expose: ["5432"]
    healthcheck:
      <<: *health
      test: [CMD, pg_isready, --host, 127.0.0.1]
    x-palisade:
      placement: {includes: [chaos-1]}

  # Keeps PostgreSQL busy, once the rig has created the tables.
  pgbench:
    image: python:3-slim
    command:
      - sh
      - -c
      - |
        cd /usr/lib/postgresql/*/bin
        while sleep 1; do ./pgbench --no-vacuum --client=2 --rate=${RATE} --time=86400 bench; done
    environment: {PGHOST: postgres, PGUSER: postgres, PGPASSWORD: example}
    restart: always
    init: true
    depends_on:
      postgres: {condition: service_healthy}

volumes: {uploads: {}, sqlite: {}, mariadb: {}, postgres: {}}
