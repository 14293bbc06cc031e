# Redis on a port that the cluster chooses. It has no password, so use it only on a private network.
name: redis
provides: [database]
task:
  command: [redis-server, --port, "${PORT}", --protected-mode, "no", --save, ""]
  expand: true
ports:
  - name: redis
health: {tcp: {port: redis}, interval: 250ms}
update: {minHealthy: 0s}
