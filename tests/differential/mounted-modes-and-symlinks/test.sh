mkdir -m 750 conf empty
echo private > conf/key
chmod 600 conf/key
ln -s key conf/link
ln -s /nowhere conf/dangling
$COMPOSE up -d --wait >&2
$COMPOSE exec -T app sh -ec 'stat -c "%a %N" /conf#1 /conf#1/*; cat /conf#1/link; ls -A /var; /script
  stat -c "%a %u:%g %n" /scratch /script /run/secrets/*'
