#!/bin/sh
# Becomes PostgreSQL. The first start makes the role POSTGRES_USER, and the database POSTGRES_DB.
set -eu
export PGDATA=/var/lib/postgresql/data
PATH=$(echo /usr/lib/postgresql/*/bin):$PATH
role=${POSTGRES_USER:-postgres}
as_postgres="setpriv --reuid postgres --regid postgres --clear-groups"

install -d -o postgres -g postgres -m 700 $PGDATA
install -d -o postgres -g postgres /run/postgresql
if [ ! -e $PGDATA/PG_VERSION ]; then
    echo "$POSTGRES_PASSWORD" > /tmp/password
    $as_postgres initdb --no-sync --username "$role" --pwfile /tmp/password --encoding UTF8
    echo 'host all all all scram-sha-256' >> $PGDATA/pg_hba.conf
    database=${POSTGRES_DB:-$role}
    [ "$database" = postgres ] || echo "CREATE DATABASE \"$database\"" | $as_postgres postgres --single postgres
fi
exec $as_postgres postgres -c listen_addresses='*'
