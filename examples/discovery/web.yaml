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
      import http.server, signal, socket, socketserver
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
      # After SIGTERM, finish the open requests. A proxy retries a refused connection, but not a broken one.
      signals = []
      signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
      with socketserver.ThreadingTCPServer(("", int(env["PORT"])), Handler) as server:
          server.timeout = 0.5
          while not signals:
              server.handle_request()
ports:
  - name: http
health: {tcp: {port: http}, interval: 250ms}
# Gives the proxy time to drop an instance before it stops.
shutdownDelay: 3s
update: {minHealthy: 0s}
