# Two projects share a volume by its name, and down keeps it while the other uses it.
services:
  app:
    image: busybox
    command: sleep 600
    stop_grace_period: 0s
    volumes: ["media:/media"]
volumes:
  media: {name: volume-shared-by-name}
