services:
  exporter:
    image: prom/node-exporter
    pid: host # error: pid is not supported
    volumes:
      - /:/host:ro # error: mounting the root folder of a node is not supported
    deploy:
      placement:
        constraints: [node.platform.os == linux] # error: the constraint node.platform.os
      mode: global
