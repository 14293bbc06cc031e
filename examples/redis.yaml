# Redis in a container, with its data in a volume. It needs Docker or Podman on a node.
#
#   palisade workload apply -f examples/redis.yaml
#   palisade instance ls                  # the address column has its port on the node
#   redis-cli -p PORT ping
name: redis
task:
  image: redis:7
  args: [redis-server, --protected-mode, "no", --dir, /data, --appendonly, "yes"]
  mounts:
    - {volume: data, path: /data}
ports:
  - {name: redis, containerPort: 6379}
resources:
  cpumem: {cpu-request: 100m, memory-limit: 256Mi}
health:
  tcp: {port: redis}
