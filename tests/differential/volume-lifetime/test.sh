write() {
    $COMPOSE up -d >&2
    $COMPOSE exec -T app sh -c "echo $1 | tee -a /layer >> /data/file; grep . /layer /data/file"
}
write first
$COMPOSE down >&2
write second
$COMPOSE down --volumes >&2
write third
