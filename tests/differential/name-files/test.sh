$COMPOSE up -d --wait >&2
$COMPOSE exec -T app sh -ec '
  hostname; hostname -f; cat /etc/hostname /proc/sys/kernel/domainname
  grep "^[a-z]" /etc/resolv.conf | sort
  awk "/mail/ { print \$1 }" /etc/hosts | sort'
append='for file in /etc/hosts /etc/hostname /etc/resolv.conf; do
  stat -c "%n %a %u:%g" $file; (echo >> $file) 2> /dev/null && echo written || echo denied
done'
$COMPOSE exec -T app sh -c "$append"
$COMPOSE exec -T -u 1000 app sh -c "$append"
$COMPOSE exec -T frozen sh -c "$append"
