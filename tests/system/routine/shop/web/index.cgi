#!/bin/sh
# Like WordPress, the shop offers its setup page to anyone while its database is empty.
query() {
    PGPASSWORD=$(cat /run/secrets/db_password) psql -h db -U postgres -Atc "$1"
}
case $(query "SELECT to_regclass('orders') IS NOT NULL") in
t) printf '\r\n%s %s' "$(cat /uploads/logo)" "$(query 'SELECT item FROM orders ORDER BY 1' | xargs)" ;;
f) printf '\r\nCreate the administrator' ;;
*) printf 'Status: 503 No database\r\n\r\n' ;;
esac
