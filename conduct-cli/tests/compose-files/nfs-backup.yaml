services:
  backup:
    image: restic/restic
    volumes: ["nas:/repository", "old:/source"]
    volumes_from: [app] # error: volumes_from is not supported
volumes:
  nas:
    driver_opts:
      type: nfs # error: type is not supported
      device: ":/backup" # error: device is not supported
  old:
    external: true
