# Only services in active profiles start.
services:
  app:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    depends_on:
      debug: {condition: service_started, required: false}
  debug:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    profiles: [debug]
