# valid: app, cron
services:
  app: &app
    image: nextcloud:apache
    volumes: ["html:/var/www/html:z"]
    secrets: [admin_password]
  cron:
    <<: *app
    entrypoint: /cron.sh
volumes:
  html:
    driver: local
secrets:
  admin_password:
    file: ./password.txt
