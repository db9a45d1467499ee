# Project files keep their modes and symlinks, and an empty directory hides the image's files.
services:
  app:
    image: busybox
    command: sleep 600
    stop_grace_period: 0s
    volumes: ["./conf:/conf#1:ro", "./empty:/var"]
    tmpfs: ["/scratch:mode=750,uid=7,gid=8"]
    configs: [{source: script, target: /script, mode: 0750}]
    secrets: [{source: key, target: renamed, mode: 0440}]
configs:
  script: {content: "#!/bin/sh\necho ran\n"}
secrets:
  key: {environment: COMPOSE_PROJECT_NAME}
