# A first up -d succeeds although containers exit or are not healthy.
services:
  app:
    image: busybox
    command: sleep 600
    stop_grace_period: 0s
    healthcheck: {test: "false", interval: 1s, retries: 100}
  broken: {image: busybox, command: sh -c 'exit 3'}
