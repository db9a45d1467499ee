services:
  updater:
    image: containrrr/watchtower
    user: "100000" # error: user and group IDs cannot exceed 65535
    pid: container:other # error: pid: container:other is not supported
    runtime: kata # error: the runtime kata is not supported
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock # error: the Docker socket
