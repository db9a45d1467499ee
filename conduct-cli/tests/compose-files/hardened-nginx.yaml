# valid: web
services:
  web:
    image: nginx:1.27@sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
    read_only: true
    init: true
    user: "101:101"
    cap_drop: [ALL]
    cap_add: [CAP_NET_BIND_SERVICE, chown]
    security_opt:
      - no-new-privileges:true
    tmpfs: [/run, "/tmp:size=16m"]
    volumes:
      - {type: tmpfs, target: /var/cache/nginx, tmpfs: {size: 64m}}
      - {type: bind, source: conf/server.conf, target: /etc/nginx/nginx.conf, read_only: true}
    stop_signal: SIGQUIT
    stop_grace_period: 20s
