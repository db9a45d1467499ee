# What a crash, a restart and a stop keep, and what recreating the container resets.
services:
  app:
    image: busybox
    command: [sh, -c, "echo x >> /starts; hostname >> /anonymous/names; until rm /crash 2>/dev/null; do sleep 0.1; done; exit 1"]
    volumes: [/anonymous]
    restart: on-failure
    stop_grace_period: 0s
