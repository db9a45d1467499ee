services:
  cache:
    image: redis
    tmpfs: [/data/]
    volumes: ["data:/data"] # error: a tmpfs, config or secret is also mounted at /data
volumes:
  data:
