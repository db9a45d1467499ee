# valid: redis
services:
  redis:
    image: redis:7
    networks:
      shared:
        ipv4_address: 172.28.0.11
networks:
  shared:
    external: true
