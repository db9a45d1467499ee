$COMPOSE up -d >&2
retry $COMPOSE exec -T reader grep -q post_start /data/log
$COMPOSE stop app >&2
$COMPOSE exec -T reader cat /data/log
