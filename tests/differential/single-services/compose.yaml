# Services are created, scaled, stopped and removed one by one.
services:
  app: {image: busybox, command: sleep 600, stop_grace_period: 0s, environment: [VERSION]}
  slow: {image: busybox, command: sleep 600, stop_signal: SIGWINCH, stop_grace_period: 10m}
