$COMPOSE up -d --wait >&2
for index in 1 2; do
  name=$(retry $COMPOSE exec -T --index $index app grep . /ready)
  retry eval 'test "$($COMPOSE logs --no-log-prefix --index $index app)" = "$name"'
done
$COMPOSE kill -s HUP app >&2
retry $COMPOSE exec -T --index 1 app grep . /signal
retry $COMPOSE exec -T --index 2 app grep . /signal
$COMPOSE exec -d --index 2 -w /tmp app sh -c 'pwd > /background; sleep 600'
retry $COMPOSE exec -T --index 2 app grep . /background
$COMPOSE cp --index 2 app:/background copy >&2
cat copy
$COMPOSE exec -T --index 1 app test ! -e /background
$COMPOSE cp copy app:/uploaded >&2
$COMPOSE exec -T --index 1 app test -e /uploaded
$COMPOSE exec -T --index 2 app test -e /uploaded
$COMPOSE kill >&2
$COMPOSE exec -T app true || echo killed
$COMPOSE ps -a --format '{{.State}} {{.ExitCode}}' | uniq
