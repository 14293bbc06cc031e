# nginx as the reverse proxy. `render.py` turns the contributions into its configuration, at the start and on each change.
name: proxy
provides: [reverse-proxy]
receives: {reverse-proxy: mesh.json}
reload: {command: [python3, render.py], signal: SIGHUP}
task:
  command: [sh, -c, "python3 render.py && exec nginx -p . -e stderr -c nginx.conf"]
  files:
    render.py: |
      import json, os, re

      lines = ["daemon off; pid nginx.pid; events {} http { access_log off; proxy_max_temp_file_size 0;"]
      lines += [f"{kind}_temp_path temp;" for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]]
      listen = f"listen {os.environ['PORT']}"
      lines += [f"server {{ {listen} default_server; return 404; }}"]
      for number, site in enumerate(json.load(open("mesh.json"))["contributions"]):
          host = str(site["values"].get("host"))
          servers = [f"server {one['address']}:{one['ports']['http']};" for one in site["endpoints"] if "http" in one["ports"]]
          # A contribution is data from another workload, so check it before it becomes configuration.
          if servers and re.fullmatch(r"[a-z0-9]+([.-][a-z0-9]+)*", host):
              lines += [f"upstream site{number} {{", *servers, "}"]
              lines += [f"server {{ {listen}; server_name {host}; location / {{ proxy_pass http://site{number}; }} }}"]
      with open("nginx.conf", "w") as file:
          file.write("\n".join(lines + ["}\n"]))
ports:
  - {name: http, port: 8080}
health: {tcp: {port: http}, interval: 250ms}
update: {minHealthy: 0s, maxSurge: 0, maxUnavailable: 1}
