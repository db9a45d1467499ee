# Services share IPC and PID namespaces, and sidecars exit without stopping their main service.
x-base: &base {image: busybox, stop_grace_period: 0s}
services:
  main:
    <<: *base
    ipc: shareable
    command: sh -c 'echo started >> /dev/shm/main; exec sleep 601'
  peer: {<<: *base, ipc: "service:main", pid: "service:main", command: sleep 602}
  once: {<<: *base, network_mode: "service:main", command: "true"}
  retried:
    <<: *base
    ipc: service:main
    restart: on-failure
    command: sh -c 'test -e /tried || { touch /tried; exit 1; }; echo again > /dev/shm/retried'
