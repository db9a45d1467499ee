services:
  backup:
    image: restic/restic
    volumes: ["nas:/repository", "old:/source"]
    volumes_from: [app] # error: there is no service app
volumes:
  nas:
    driver_opts:
      type: nfs
      device: ":/backup" # error: a volume on a device or a server
  old:
    external: true
