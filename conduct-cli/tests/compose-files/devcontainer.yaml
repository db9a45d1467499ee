services:
  dev:
    image: mcr.microsoft.com/devcontainers/go:1
    command: sleep infinity
    security_opt: ["seccomp:unconfined"] # error: seccomp:unconfined is not supported
    extra_hosts:
      - host.docker.internal:host-gateway
    volumes:
      - ..:/workspace:cached # error: outside the folder of the project
