name: journal
x-palisade: {failover: true}

x-service: &service
  build: ./image
  init: true
  restart: always
  expose: ["8000"]
  healthcheck: {test: [CMD, nc, 127.0.0.1, "8000", -e, "true"], interval: 3s, timeout: 20s, retries: 10}

services:
  web:
    <<: *service
    command: [httpd, -f, -p, "8000", -h, /web]
    environment: {EDITION: first}
    depends_on: [store]
    x-palisade:
      routes: [{host: journal.test, port: 8000}]
  store:
    <<: *service
    command: [httpd, -f, -p, "8000", -h, /store]
    volumes: ["data:/data"]

volumes:
  data:
