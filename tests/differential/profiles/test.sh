$COMPOSE up -d >&2
$COMPOSE exec -T debug true || echo debug is not running
$COMPOSE --profile debug up -d >&2
$COMPOSE exec -T debug echo debug is running
$COMPOSE kill >&2
$COMPOSE exec -T debug echo debug was not killed
$COMPOSE stop debug >&2
$COMPOSE start >&2
$COMPOSE restart >&2
$COMPOSE ps --services
echo COMPOSE_PROFILES=debug > .env
$COMPOSE config --services | sort
