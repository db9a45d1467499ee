services:
  pihole:
    image: pihole/pihole
    ports:
      - "53:53/tcp"
      - "53:53/udp"
      - "[2001:db8::2]:80:80" # error: on a specific address is not supported
    dns: [127.0.0.1] # error: neither loopback nor link-local
