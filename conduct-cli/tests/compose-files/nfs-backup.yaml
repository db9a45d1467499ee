services:
  backup:
    image: restic/restic
    volumes: ["nas:/repository", "old:/source"]
    volumes_from: [app] # error: volumes_from is not supported
volumes:
  nas:
    driver_opts: {type: nfs, device: ":/backup"} # error: driver_opts is not supported
  old: # error: an external volume is not supported
    external: true
