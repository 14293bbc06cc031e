# Runs only on rented machines, two instances to each small one. Try it with `palisade dev --cloud`.
name: cloud
count: 1
task:
  command: [palisade, hello]
ports: [{name: http}]
resources: {cpumem: {cpu-request: 450m, memory-request: 64Mi}}
placement: {labels: {cloud: "yes"}}
