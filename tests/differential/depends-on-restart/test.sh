starts() { retry $COMPOSE exec -T app sh -c "[ \$(wc -l < /starts) = $1 ] && echo $1 starts"; }
$COMPOSE up -d >&2
starts 1
$COMPOSE restart db >&2
starts 2
DURATION=700 $COMPOSE up -d >&2
starts 3
