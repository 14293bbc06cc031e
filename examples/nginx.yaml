# nginx with its port and a secret in its config file. First run `palisade secret set site-token --from-file FILE`.
name: nginx
task:
  image: nginx:1
  command: [nginx, -c, /etc/nginx/site.conf]
  expand: true
  files:
    /etc/nginx/site.conf: |
      daemon off;
      pid /tmp/nginx.pid;
      error_log stderr;
      events {}
      http {
        access_log off;
        server {
          listen ${PORT};
          if ($http_x_token != "${secret:site-token}") { return 403 "wrong token\n"; }
          location / { return 200 "hello from ${PALISADE_INSTANCE_NAME}\n"; }
        }
      }
ports:
  - name: http
health:
  tcp: {port: http}
