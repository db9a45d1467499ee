# valid: dev
services:
  dev:
    image: mcr.microsoft.com/devcontainers/go:1
    command: sleep infinity
    security_opt: ["seccomp:unconfined"]
    extra_hosts:
      - host.docker.internal:host-gateway
    volumes:
      - ..:/workspace:cached
