services:
  base:
    build: ../app
    env_file: ../app.env
    volumes: ["./server.conf:/etc/server.conf:ro"]
