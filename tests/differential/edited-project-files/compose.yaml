# Edits in a writable directory reach the service, which keeps what it wrote.
services:
  app:
    image: busybox
    command: sleep 600
    stop_grace_period: 0s
    volumes: ["./site:/site"]
