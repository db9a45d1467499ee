# An image's VOLUME keeps its data in an update, but not with -V or after down.
services:
  app:
    image: redis
    entrypoint: [sleep, "600"]
    environment: [VERSION]
    read_only: true
    stop_grace_period: 0s
