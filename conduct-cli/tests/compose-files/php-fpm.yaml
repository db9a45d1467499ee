# valid: fpm, nginx
services:
  fpm:
    image: php:8.3-fpm
    volumes: ["public:/var/www/html"]
  nginx:
    image: nginx:stable
    volumes:
      - public:/var/www/html:ro
      - ./conf/server.conf:/etc/nginx/conf.d/default.conf # warning: changes are lost when the service is updated
volumes:
  public:
    name: site-public
