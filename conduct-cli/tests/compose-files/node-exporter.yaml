# valid: exporter
services:
  exporter:
    image: prom/node-exporter
    pid: host
    volumes:
      - /:/host:ro
    deploy:
      placement:
        constraints: [node.platform.os == linux]
      mode: global
