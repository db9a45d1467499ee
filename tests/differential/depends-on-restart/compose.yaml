# A service restarts, in the same container, when its dependency restarts or changes.
services:
  db:
    image: busybox
    command: [sleep, "${DURATION:-600}"]
    stop_grace_period: 0s
  app:
    image: busybox
    command: [sh, -c, "echo started >> /starts; exec sleep 600"]
    depends_on:
      db: {condition: service_started, restart: true}
    stop_grace_period: 0s
