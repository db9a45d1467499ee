$COMPOSE up -d --wait >&2
has() { $COMPOSE logs app side | grep -q "^$1.*| $2"; }
retry has app end
retry has side beside
$COMPOSE logs --no-color --no-log-prefix app | cksum
$COMPOSE logs app | head -n 1 | sed 's/^[^|]*| //' | od -An -c
$COMPOSE logs --no-log-prefix side
$COMPOSE logs --until 1h | wc -l
