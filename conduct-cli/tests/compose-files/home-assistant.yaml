# valid: home
services:
  home:
    image: ghcr.io/home-assistant/home-assistant:stable
    network_mode: host
    privileged: true
    volumes: ["/opt/home:/config", "/run/dbus:/run/dbus:ro"] # warning: home stays on one node with /opt/home
