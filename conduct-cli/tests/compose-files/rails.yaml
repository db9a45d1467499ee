# valid: db, web
services:
  db:
    image: postgres
    volumes:
      - ./tmp/db:/var/lib/postgresql/data
  web:
    build: app
    command: bash -c "rm -f tmp/pids/server.pid && bin/rails s -b '0.0.0.0'"
    stdin_open: true
    tty: true
    ports: ["3000:3000"]
    depends_on: [db]
