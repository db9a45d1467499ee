$COMPOSE up -d >&2
$COMPOSE exec -T owner touch /named/one /anonymous/two
$COMPOSE exec -T borrower ls /named /anonymous
