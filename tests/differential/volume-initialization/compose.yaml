# A new volume receives the image's files and owner, unless nocopy is set.
services:
  app:
    image: redis
    entrypoint: sleep 600
    stop_signal: KILL
    volumes: ["owned:/data", "filled:/usr/local/bin", "empty:/usr/sbin:nocopy", "new:/mnt/data"]
volumes: {owned: {}, filled: {}, empty: {}, new: {}}
