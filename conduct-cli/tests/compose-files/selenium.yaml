# valid: hub, chrome
services:
  hub:
    image: selenium/hub:4
    ports: ["0.0.0.0:4442-4444:4442-4444"]
  chrome:
    image: selenium/node-chrome:4
    platform: linux/amd64
    shm_size: 2gb
    scale: 4
    cpus: 1.5
    extra_hosts: ["staging:10.0.0.7", "v6=[fd00::1]"]
    depends_on: [hub]
