$COMPOSE up -d >&2
$COMPOSE exec -T debug true || echo debug is not running
$COMPOSE --profile debug up -d >&2
$COMPOSE exec -T debug echo debug is running
echo COMPOSE_PROFILES=debug > .env
$COMPOSE config --services | sort
