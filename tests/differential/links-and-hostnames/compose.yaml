# A service is reachable by its links, hostname and container name.
services:
  app:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    links: ["store:linked"]
  store:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    hostname: store-host
    container_name: links-store
