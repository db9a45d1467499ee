# A typical application, with nothing specific to conduct. Its own services use the PostgreSQL image
# for psql and BusyBox, which start much faster than an interpreter on an emulated CPU.
x-app: &app
  image: postgres:15
  restart: always
  init: true
  stop_signal: SIGTERM
  tmpfs: [/var/lib/postgresql/data]
  depends_on: [db, redis]
  volumes: ["uploads:/uploads", "./app:/app/cgi-bin:ro"]

services:
  web:
    <<: *app
    command: httpd -f -p 8000 -h /app
    ports: ["8000:8000"]
  worker:
    <<: *app
    command: /app/cgi-bin/orders.sh work
  db:
    image: postgres:15
    restart: always
    environment: {POSTGRES_HOST_AUTH_METHOD: trust}
    volumes: ["data:/var/lib/postgresql/data"]
  redis:
    image: redis:7
    restart: always
    command: redis-server --appendonly yes --appendfsync always
    volumes: ["queue:/data"]

volumes:
  data:
  queue:
  uploads:
