services:
  base:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    env_file: base.env
    volumes: ["./base.env:/settings:ro"]
  middle:
    extends: base
    environment: [LEVEL=middle, MIDDLE=1]
