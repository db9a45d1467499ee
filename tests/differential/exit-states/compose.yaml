# Services that exit keep their result, and do not take other services with them.
services:
  done: {image: nginx, entrypoint: [echo, done], expose: [80]}
  failed: {image: busybox, command: sh -c 'echo failed; exit 3'}
  dependent: {image: busybox, command: sleep 600, stop_grace_period: 0s, depends_on: [failed]}
