$COMPOSE run --rm tool
$COMPOSE run --rm --entrypoint 'echo "a  b"' tool
B=local $COMPOSE run --rm -u 7:8 -w /tmp -e A=flag -e B -v ./compose.yaml:/copy:ro --entrypoint sh tool \
  -ec 'echo $A $B $PWD $(id -u):$(id -g); cmp /copy /run/secrets/key; echo hidden >&2; exit 3' || echo "status $?"
printf 'a\r\n\377\0' | $COMPOSE run --rm -iT --entrypoint '' tool cat | od -An -tx1
