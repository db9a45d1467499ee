$COMPOSE up -d >&2
$COMPOSE exec -T app echo running
retry sh -c "$COMPOSE ps --status exited --format '{{.Service}} {{.State}} {{.ExitCode}}' | grep broken"
$COMPOSE ps --services
$COMPOSE top app | grep -c 'sleep 600'
