services:
  redis:
    image: redis:7
    networks:
      shared:
        ipv4_address: 172.28.0.11 # error: ipv4_address is not supported
networks:
  shared:
    external: true
