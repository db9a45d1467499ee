$COMPOSE up -d >&2
$COMPOSE exec -T app touch /old /data/kept
$COMPOSE up -d --force-recreate >&2
$COMPOSE exec -T app sh -c 'test ! -e /old && ls /data'
