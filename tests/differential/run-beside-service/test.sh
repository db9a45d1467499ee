$COMPOSE run --rm client wget -qO- db
$COMPOSE run --rm db sh -c 'cat /data/index.html; echo written > /data/new'
$COMPOSE exec -T db cat /data/new
$COMPOSE run --rm -d db cp /data/new /data/detached >&2
retry $COMPOSE exec -T db grep . /data/detached
