# A container without a network reaches no service.
services:
  app:
    image: busybox
    command: sleep 600
    stop_signal: KILL
  offline:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    network_mode: none
