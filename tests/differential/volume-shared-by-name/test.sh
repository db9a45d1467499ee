other="$COMPOSE -p $COMPOSE_PROJECT_NAME-b"
$COMPOSE up -d --wait >&2
$COMPOSE exec -T app sh -c 'echo first > /media/file; chown 7:8 /media/file'
$other up -d --wait >&2
$other exec -T app sh -c 'echo second >> /media/file; stat -c %u:%g /media/file'
$COMPOSE exec -T app cat /media/file
$COMPOSE down -v >&2
$other exec -T app cat /media/file
$other down -v >&2
