services:
  jellyfin:
    image: jellyfin/jellyfin
    group_add: ["109"] # error: group_add is not supported
    devices:
      - /dev/dri:/dev/dri # error: this device is not supported
    volumes:
      - ~/Videos:/media # error: outside the folder of the project
