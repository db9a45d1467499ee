# A container that never becomes healthy can be recreated.
services:
  app:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    healthcheck: {test: "false", start_period: 1h}
    volumes: [/data]
