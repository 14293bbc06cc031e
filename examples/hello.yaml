# Three instances of a small HTTP server that responds with its own identity.
#   palisade workload apply -f examples/hello.yaml
name: hello
count: 3
task:
  # `palisade hello` listens on PORT, which the agent sets because there is one port.
  command: [palisade, hello]
ports:
  - name: http
resources:
  cpumem:
    cpu-request: 0.1
    memory-request: 64MiB
health:
  http:
    port: http
    path: /healthz
  interval: 500ms
  timeout: 1s
  startPeriod: 5s
restart:
  mode: always
stopGrace: 5s
