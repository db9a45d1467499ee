# Logs keep colors, tabs and long lines, and tell a sidecar from its service.
services:
  app:
    image: busybox
    command: [sh, -c, 'printf "\033[31mred\033[0m\tx\n"; seq -s , 9000; echo end; exec sleep 600']
    stop_grace_period: 0s
  side:
    image: busybox
    command: sh -c 'echo beside; exec sleep 600'
    network_mode: service:app
    stop_grace_period: 0s
