$COMPOSE up -d --wait >&2
retry $COMPOSE exec -T front wget -qO- http://both
retry $COMPOSE exec -T back wget -qO- http://both
retry $COMPOSE exec -T both wget -qO- http://front http://back
fetch='for name; do echo "$WHO: $name is $(timeout 20 wget -qO- http://$name 2> /dev/null)"; done'
$COMPOSE exec -T front sh -c "$fetch" - db db db box linked network-names-both-1 network-names-front-1 \
  db.network-names_default network-names-both-1.network-names_default
$COMPOSE exec -T back sh -c "$fetch" - db hidden both.network-names-lan front linked both.network-names_default
$COMPOSE exec -T both sh -c "$fetch" - network-names-custom
for service in front back; do
  address=$($COMPOSE exec -T $service hostname -i)
  $COMPOSE exec -T both nslookup $address 127.0.0.11 | sed -n 's/.*name = //p'
done
