$COMPOSE up -d >&2
retry $COMPOSE exec -T peer cat /dev/shm/main /dev/shm/retried
$COMPOSE exec -T peer xargs -0 -a /proc/1/cmdline
test "$($COMPOSE exec -T peer readlink /proc/self/ns/ipc)" = "$($COMPOSE exec -T main readlink /proc/self/ns/ipc)"
