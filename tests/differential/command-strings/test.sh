$COMPOSE run --rm -T app
