# valid: jellyfin
services:
  jellyfin:
    image: jellyfin/jellyfin
    group_add: ["109"]
    devices:
      - /dev/dri:/dev/dri
    volumes:
      - ~/Videos:/media
