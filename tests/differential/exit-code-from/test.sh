STATUS=7 $COMPOSE up --exit-code-from tests > log || echo "status $?"
grep -c tested log
$COMPOSE ps -q | grep -c . || true
$COMPOSE up --abort-on-container-exit >&2
