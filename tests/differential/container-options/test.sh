$COMPOSE up -d >&2
retry sh -c '$COMPOSE logs --no-log-prefix noisy | grep -x last'
$COMPOSE logs --no-log-prefix --tail 9999 noisy | grep -x first || echo rotated
retry $COMPOSE exec -T terminal sh -c 'readlink /proc/1/fd/0; stat -c "%n %a %u %s" /.dockerenv'
retry $COMPOSE exec -T input test -p /proc/1/fd/0
