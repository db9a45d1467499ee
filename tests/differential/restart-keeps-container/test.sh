report() {
    echo "$1"
    retry $COMPOSE exec -T app sh -c "[ \$(wc -l < /anonymous/names) = $2 ] && wc -l < /starts && uniq /anonymous/names | wc -l"
}
$COMPOSE up -d >&2
report up 1
$COMPOSE exec -T app touch /crash || true
report crash 2
$COMPOSE restart >&2
report restart 3
$COMPOSE stop >&2
$COMPOSE start >&2
report start 4
$COMPOSE up -d --force-recreate >&2
report recreate 5
