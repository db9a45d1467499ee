# kill reaches every replica, and --index selects one.
services:
  app:
    image: busybox
    command: sh -c 'trap "echo reloaded > /signal" HUP; hostname | tee /ready; while :; do sleep 600 & wait; done'
    deploy: {replicas: 2}
    stop_grace_period: 0s
