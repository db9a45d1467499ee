#!/bin/sh
set -e
case "$1" in -*) set -- postgres "$@" ;; esac
[ "$1" = postgres ] || exec "$@"

# Root reads the files, because the user postgres may not be allowed to.
for name in POSTGRES_PASSWORD POSTGRES_USER POSTGRES_DB; do
    eval "file=\$${name}_FILE"
    if [ -n "$file" ]; then
        value=$(cat "$file")
        export "$name=$value"
        unset "${name}_FILE"
    fi
done
export POSTGRES_USER="${POSTGRES_USER:-postgres}"
export POSTGRES_DB="${POSTGRES_DB:-$POSTGRES_USER}"

if [ "$(id -u)" = 0 ]; then
    mkdir -p "$PGDATA" /var/run/postgresql
    chown -R postgres "$PGDATA" /var/run/postgresql
    chmod 700 "$PGDATA"
    exec gosu postgres "$0" "$@"
fi
[ ! -s "$PGDATA/PG_VERSION" ] || exec "$@"

method=${POSTGRES_HOST_AUTH_METHOD:-scram-sha-256}
if [ -z "$POSTGRES_PASSWORD" ] && [ "$method" != trust ]; then
    echo "Error: a new database needs POSTGRES_PASSWORD" >&2
    exit 1
fi
initdb --username "$POSTGRES_USER" --auth trust --encoding UTF8 --no-locale --no-sync --no-instructions
echo "listen_addresses = '*'" >> "$PGDATA/postgresql.conf"
echo "host all all all $method" >> "$PGDATA/pg_hba.conf"

sql() {
    psql --quiet --username "$POSTGRES_USER" --set ON_ERROR_STOP=1 "$@"
}

# Clients cannot connect over TCP until the database is complete.
pg_ctl start --options "-c listen_addresses= -c fsync=off"
echo "ALTER USER CURRENT_USER PASSWORD :'word'" | sql --set "word=$POSTGRES_PASSWORD" postgres
if [ "$POSTGRES_DB" != postgres ]; then
    echo 'CREATE DATABASE :"name"' | sql --set "name=$POSTGRES_DB" postgres
fi
for file in /docker-entrypoint-initdb.d/*; do
    case "$file" in
        *.sh) if [ -x "$file" ]; then "$file"; else . "$file"; fi ;;
        *.sql) sql --file "$file" "$POSTGRES_DB" ;;
        *.sql.gz) zcat "$file" | sql "$POSTGRES_DB" ;;
    esac
done
pg_ctl stop --mode fast
exec "$@"
