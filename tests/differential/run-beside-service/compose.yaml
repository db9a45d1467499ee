# A one-off container starts its dependencies and shares their volumes.
services:
  db:
    image: busybox
    command: sh -c 'echo stored > /data/index.html; exec httpd -f -h /data'
    healthcheck: {test: wget -qO- 127.0.0.1, interval: 1s}
    volumes: [data:/data]
    stop_grace_period: 0s
  client:
    image: busybox
    profiles: [tools]
    depends_on: {db: {condition: service_healthy}}
volumes:
  data:
