$COMPOSE up -d --wait >&2
retry $COMPOSE exec -T app wget -qO- http://proxy/dynamic
retry $COMPOSE exec -T app wget -qO- http://proxy:53/static
