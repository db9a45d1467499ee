# Mounts nest in any order, and the last one for a target wins.
services:
  app:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    volumes:
      - ./site/index.html:/data/page.html:ro
      - data:/data
      - /data/cache
      - data:/site
      - ./site:/site:ro
volumes:
  data:
