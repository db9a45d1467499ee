#!/bin/sh
# The web application (orders.sh/ACTION?ID, as a CGI script) and its worker (orders.sh work).
# A successful response ends with the line "ok".
set -eo pipefail

sql() { timeout 15 psql -XAtqc "$1" 'host=db user=postgres sslmode=disable gssencmode=disable'; }
redis() { printf '%s\r\nQUIT\r\n' "$1" | timeout 15 nc redis 6379 | tr -d '\r'; }
queued() { redis 'LRANGE orders 0 -1' | grep '^[0-9]'; }

while [ "$1" = work ]; do
    for id in $(queued); do
        [ -s "/uploads/$id.receipt" ] || cp "/uploads/$id.upload" "/uploads/$id.receipt"
    done
    sleep 3
done

printf 'Content-Type: text/plain\r\n\r\n'
exec 2>&1
id=$QUERY_STRING
case $PATH_INFO in
    /migrate) sql 'CREATE TABLE IF NOT EXISTS orders (id int)' ;;
    /order)
        sql "INSERT INTO orders VALUES ($id)"
        echo "$id" > "/uploads/$id.upload"
        sync "/uploads/$id.upload" /uploads
        redis "RPUSH orders $id" | grep '^:'
        ;;
    /rows) sql 'TABLE orders' ;;
    /queue) queued ;;
    /uploads) cat /uploads/*.upload ;;
    /receipts) cat /uploads/*.receipt ;;
    *) exit 1 ;;
esac
echo ok
