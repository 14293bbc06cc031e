# HAProxy in place of nginx. The application stays as it is.
name: proxy
provides: [reverse-proxy]
receives: {reverse-proxy: mesh.json}
reload: {command: [python3, render.py], signal: SIGUSR2}
task:
  command: [sh, -c, "python3 render.py && exec haproxy -W -db -f haproxy.cfg"]
  files:
    render.py: |
      import json, os, re

      front = ["global", "maxconn 400", "defaults", "mode http", "option redispatch"]
      front += ["timeout connect 2s", "timeout client 30s", "timeout server 30s"]
      front += ["frontend front", f"bind :{os.environ['PORT']}", "http-response set-header Via haproxy"]
      back = []
      for number, site in enumerate(json.load(open("mesh.json"))["contributions"]):
          host = str(site["values"].get("host"))
          servers = [f"{one['address']}:{one['ports']['http']}" for one in site["endpoints"] if "http" in one["ports"]]
          # A contribution is data from another workload, so check it before it becomes configuration.
          if re.fullmatch(r"[a-z0-9]+([.-][a-z0-9]+)*", host):
              front += [f"use_backend site{number} if {{ req.hdr(host),field(1,:) -i {host} }}"]
              back += [f"backend site{number}", "balance roundrobin"]
              back += [f"server s{place} {server}" for place, server in enumerate(servers)]
      with open("haproxy.cfg", "w") as file:
          file.write("\n".join(front + back) + "\n")
ports:
  - {name: http, port: 8080}
health: {tcp: {port: http}, interval: 250ms}
update: {minHealthy: 0s, maxSurge: 0, maxUnavailable: 1}
