# nginx resolves upstreams at startup and through 127.0.0.11, while it listens on port 53 itself.
services:
  proxy:
    image: nginx
    command: [nginx, -c, /proxy.conf]
    volumes: ["./proxy.conf:/proxy.conf:ro"]
    depends_on: [app]
    stop_grace_period: 0s
  app:
    image: busybox
    command: sh -c 'echo hello > /tmp/index.html; exec httpd -f -h /tmp'
    stop_grace_period: 0s
