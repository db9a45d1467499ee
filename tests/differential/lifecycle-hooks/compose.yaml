# Hooks run around the start and stop, with their own environment.
services:
  app:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    volumes: ["data:/data"]
    pre_start: [{command: sh -c 'echo pre_start >> /data/log'}]
    post_start: [{command: sh -c 'echo post_start >> log', working_dir: /data}]
    pre_stop: [{command: sh -c 'echo $$WORD >> /data/log', environment: [WORD=pre_stop]}]
  reader:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    volumes: ["data:/data:ro"]
volumes:
  data:
