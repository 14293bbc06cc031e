# A web application that counts visits in whatever provides `database`, and asks for a route from whatever provides
# `reverse-proxy`.
name: web
count: 2
requires:
  - {name: database, local: true}
contributes:
  reverse-proxy: {host: shop.example}
task:
  command: [python3, app.py]
  env: {VERSION: "1"}
  files:
    app.py: |
      import http.server, socket, socketserver
      from os import environ as env

      class Handler(http.server.BaseHTTPRequestHandler):
          def do_GET(self):
              with socket.create_connection((env["SERVICE_DATABASE_HOST"], env["SERVICE_DATABASE_PORT"])) as db:
                  db.sendall(b"INCR visits\r\n")
                  visits = int(db.makefile().readline()[1:])
              self.send_response(200)
              self.end_headers()
              self.wfile.write(f"version {env['VERSION']} on {env['PALISADE_NODE']}, visit {visits}\n".encode())

      socketserver.ThreadingTCPServer.allow_reuse_address = True
      socketserver.ThreadingTCPServer(("", int(env["PORT"])), Handler).serve_forever()
ports:
  - name: http
health: {tcp: {port: http}, interval: 250ms}
# Gives the proxy time to drop an instance before it stops.
shutdownDelay: 3s
update: {minHealthy: 0s}
