# valid: vpn, client
services:
  vpn:
    image: lscr.io/linuxserver/wireguard
    cap_add: [NET_ADMIN]
    sysctls:
      - net.ipv4.ip_forward=1
  client:
    image: alpine
    network_mode: service:vpn
