$COMPOSE up -d --wait >&2
$COMPOSE exec -T one touch /sockets/file
$COMPOSE exec -T two sh -c 'stat -c "%a %u" /sockets; ls /sockets'
$COMPOSE stop >&2
$COMPOSE start >&2
retry $COMPOSE exec -T two ls -a /sockets
