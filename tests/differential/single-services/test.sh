VERSION=1 $COMPOSE create >&2
$COMPOSE ps -q | grep -c . || true
$COMPOSE start >&2
VERSION=2 $COMPOSE up -d --no-recreate --scale app=2 >&2
$COMPOSE exec -T --index 1 app sh -c 'echo $VERSION'
$COMPOSE ps --format '{{.Name}} {{.State}}' | sort
$COMPOSE stop -t 0 slow >&2
$COMPOSE rm -f >&2
$COMPOSE ps -a --services
$COMPOSE down app >&2
$COMPOSE ps -q | grep -c . || true
