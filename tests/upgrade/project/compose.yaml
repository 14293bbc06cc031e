name: ledger

x-service: &service
  init: true
  restart: always
  expose: ["8000"]
  healthcheck: {test: [CMD, nc, 127.0.0.1, "8000", -e, "true"], interval: 3s, timeout: 20s, retries: 10}

services:
  web:
    <<: *service
    image: localhost/ledger:1
    pull_policy: never
    command: [httpd, -f, -p, "8000", -h, /web]
    environment: {EDITION: "${EDITION:-first}"}
    depends_on: [store]
    x-palisade:
      placement: {includes: [node-1]}
      routes: [{host: ledger.test, port: 8000}]
  store:
    <<: *service
    build: ./image
    command: [httpd, -f, -p, "8000", -h, /store]
    volumes: ["data:/data"]
    # Each of these is a part of the request that creates the container, which must not change in an upgrade.
    environment: {MODE: "a b"}
    labels: {tier: data}
    cap_drop: [NET_RAW]
    mem_limit: 128m
    tmpfs: [/tmp]
    ulimits: {nofile: 1024}
    x-palisade:
      placement: {labels: {role: store}}

volumes:
  data:
