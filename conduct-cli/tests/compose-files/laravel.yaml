# valid: laravel.test, mail_catcher
services:
    laravel.test:
        build:
            context: ./app
            dockerfile: Dockerfile
            args:
                GROUP: '${GROUP_ID-1000}'
        image: shop/php
        working_dir: /var/www/
        ports:
            - '${APP_PORT:-80}:80'
    mail_catcher:
        image: 'axllent/mailpit:latest'
        healthcheck: {disable: true}
        networks:
            default:
                aliases: [smtp]
