# A second up recreates only the services that changed.
services:
  changed:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    environment: {VERSION: "${APP_VERSION:-1}"}
  unchanged:
    image: busybox
    command: sleep 600
    stop_signal: KILL
