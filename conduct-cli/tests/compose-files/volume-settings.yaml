services:
  db:
    image: postgres
    volumes: ["data:/var/lib/postgresql/data"] # error: 2 replicas would write to the volume data
    deploy: {replicas: 2}
  web:
    image: nginx
    volumes: ["uploads:/uploads", "cache:/cache", "/scratch"]
    deploy: {replicas: 3}
volumes:
  data:
    driver_opts: {size: 10g}
    x-conduct: {owner: "999:999", mode: "0700"}
  uploads:
    x-conduct:
      shared: true
      size: 1 KiB # error: size must be at least 8 MiB
  cache:
    x-conduct:
      per-node: true
      pernode: true # error: pernode is not supported
