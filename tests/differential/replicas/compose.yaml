# Services and jobs run once per replica.
services:
  app:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    deploy: {replicas: 2}
  job:
    image: busybox
    command: echo done
    scale: 2
