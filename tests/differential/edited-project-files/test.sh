mkdir site
echo first | tee site/edited site/deleted site/written
$COMPOSE up -d --wait >&2
$COMPOSE exec -T app sh -c 'echo service | tee /site/written /site/upload'
echo second | tee site/edited site/added
rm site/deleted
$COMPOSE up -d --wait >&2
$COMPOSE exec -T app sh -c 'ls -A /site; grep . /site/*'
