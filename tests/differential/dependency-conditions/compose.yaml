# A service waits until its dependencies are healthy or have completed.
services:
  setup:
    image: busybox
    command: sh -c 'sleep 0.5; touch /state/setup'
    volumes: ["state:/state"]
  server:
    image: busybox
    command: sh -c 'sleep 0.5; touch /state/server; exec sleep 600'
    stop_signal: KILL
    healthcheck: {test: test -e /state/server, interval: 1s, retries: 60}
    volumes: ["state:/state"]
  client:
    image: busybox
    command: ls /state
    volumes: ["state:/state:ro"]
    depends_on:
      setup: {condition: service_completed_successfully}
      server: {condition: service_healthy}
volumes:
  state:
