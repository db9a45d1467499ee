services:
  jellyfin:
    image: jellyfin/jellyfin
    group_add: ["109"] # error: group_add is not supported
    devices: # error: devices is not supported
      - /dev/dri:/dev/dri
    volumes:
      - ~/Videos:/media # error: outside the folder of the project
