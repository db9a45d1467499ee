# valid: api
services:
  api:
    image: ghcr.io/example/api:main
    depends_on:
      jaeger: {condition: service_started, required: false}
  jaeger:
    image: jaegertracing/all-in-one
    profiles: [tracing]
    ports: ["6831:6831/udp"]
