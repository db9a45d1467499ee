# Overriding the entrypoint discards the image's command.
services:
  replaced:
    image: busybox
    entrypoint: echo no arguments follow
  cleared:
    image: nats
    entrypoint: []
    command: [echo, without the entrypoint]
