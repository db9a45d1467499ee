# A service can borrow another service's volumes.
services:
  owner:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    volumes: ["named:/named", /anonymous]
  borrower:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    volumes_from: [owner]
volumes:
  named:
