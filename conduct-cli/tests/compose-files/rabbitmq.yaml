# valid: broker
services:
  broker:
    image: rabbitmq:3-management
    configs:
      - source: plugins
        target: /etc/rabbitmq/enabled_plugins
      - server
    ports:
      - target: 15672
        published: "15672"
        protocol: tcp
    healthcheck:
      test: [CMD, rabbitmq-diagnostics, -q, ping]
      start_interval: 500ms
configs:
  plugins:
    content: |
      [rabbitmq_management].
  server:
    file: conf/server.conf
