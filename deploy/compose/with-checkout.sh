#!/bin/sh
# Runs a command with the Rucio of the checkout at /rucio-checkout, in place of the installed one.
# Usage: PYTHONPATH=/opt/rucio-checkout with-checkout.sh COMMAND...
set -eu
copy=/opt/rucio-checkout
endpoint=rucio/web/rest/flaskapi/v1/nsync.py

if [ ! -f /rucio-checkout/lib/rucio/__init__.py ]; then
    echo "RUCIO_CHECKOUT must name a checkout of Rucio, and this folder has no lib/rucio/__init__.py" >&2
    exit 1
fi

# Python imports a copy: nsync has to add its endpoint, and Apache's user may not read the checkout.
rm -rf $copy
mkdir $copy
cp -R /rucio-checkout/lib/rucio $copy
cp /nsync/src/nsync/web/endpoint/nsync.py $copy/$endpoint
chmod -R a+rX $copy
exec "$@"
