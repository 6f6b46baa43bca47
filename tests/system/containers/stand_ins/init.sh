#!/bin/sh
# Makes Rucio's tables, its VO, and the account root, who logs in as ddmlab with the password secret.
set -eu
export RUCIO_CFG_ALEMBIC_CFG=/opt/rucio/etc/alembic.ini
export RUCIO_CFG_BOOTSTRAP_USERPASS_IDENTITY="${RUCIO_CFG_BOOTSTRAP_USERPASS_IDENTITY:-ddmlab}"
export RUCIO_CFG_BOOTSTRAP_USERPASS_PWD="${RUCIO_CFG_BOOTSTRAP_USERPASS_PWD:-secret}"
export RUCIO_CFG_BOOTSTRAP_USERPASS_EMAIL=root@example.org
/configure.sh
sed -e "s|^sqlalchemy.url.*|sqlalchemy.url = $RUCIO_CFG_DATABASE_DEFAULT|" \
    -e 's|^script_location.*|script_location = rucio.db.sqla:migrate_repo|' -e '/^version_table_schema/d' \
    /usr/local/rucio/etc/alembic.ini.template > "$RUCIO_CFG_ALEMBIC_CFG"
exec python3 /usr/local/rucio/tools/bootstrap.py
