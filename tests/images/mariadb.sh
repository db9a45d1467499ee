#!/bin/sh
set -e
case "$1" in -*) set -- mariadbd "$@" ;; esac
if [ "$(id -u)" = 0 ]; then
    chown -R mysql /var/lib/mysql
    exec gosu mysql "$0" "$@"
fi
[ -d /var/lib/mysql/mysql ] || mariadb-install-db --datadir=/var/lib/mysql --skip-name-resolve --skip-test-db
cat > /tmp/first.sql <<END
CREATE DATABASE IF NOT EXISTS $MYSQL_DATABASE;
GRANT ALL ON $MYSQL_DATABASE.* TO '$MYSQL_USER'@'%' IDENTIFIED BY '$MYSQL_PASSWORD';
END
exec "$@" --datadir=/var/lib/mysql --skip-name-resolve --init-file=/tmp/first.sql
