export VERSION=1
deploy() {
    $COMPOSE up -d $2 >&2
    $COMPOSE exec -T app sh -c "touch /data/$1; echo /data/*"
}
deploy first
VERSION=2
deploy updated
deploy renewed -V
$COMPOSE down >&2
deploy after-down
