# A named volume survives down, but not down --volumes.
services:
  app:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    volumes: ["data:/data"]
volumes:
  data:
