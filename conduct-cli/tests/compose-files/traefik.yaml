services:
  proxy:
    image: traefik:v3.0
    command: --providers.docker
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock:ro # error: the Docker socket is not supported
  whoami:
    image: traefik/whoami
    labels:
      - "traefik.http.routers.whoami.rule=Host(`whoami.example.com`)" # warning: add: x-conduct: {domains: [whoami.example.com]}
  blog:
    image: ghost
    labels:
      traefik.http.routers.blog.rule: Host(`a.test`) || Host(`b.test`) # warning: [{host: a.test, port: 2368}, {host: b.test, port: 2368}]
      traefik.http.routers.admin.rule: Host(`c.test`) && PathPrefix(`/admin`)
      traefik.http.services.blog.loadbalancer.server.port: "2368"
