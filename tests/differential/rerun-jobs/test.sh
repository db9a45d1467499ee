$COMPOSE up -d >&2
retry $COMPOSE exec -T app grep -q app /data/runs
$COMPOSE up -d >&2
retry $COMPOSE exec -T app sh -c 'test $(wc -l < /data/runs) -gt 2 && cat /data/runs'
