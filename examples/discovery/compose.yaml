# Two services of a Compose file. `counter` reaches `cache:6379`, whatever node and port the cache has.
services:
  cache:
    image: redis:7
    command: [redis-server, --protected-mode, "no", --save, ""]
    expose: ["6379"]
  counter:
    image: redis:7
    command: [redis-cli, -h, cache, -r, "-1", -i, "1", incr, visits]
    init: true
    depends_on: [cache]
