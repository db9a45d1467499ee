# Services share a tmpfs volume, which is emptied once none of them runs.
services:
  one: &service
    image: busybox
    command: sleep 600
    stop_grace_period: 0s
    volumes: ["sockets:/sockets"]
  two: *service
volumes:
  sockets:
    driver_opts: {type: tmpfs, device: tmpfs, o: "mode=770,uid=7"}
