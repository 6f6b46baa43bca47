#!/bin/sh
# Becomes Apache, which serves the Rucio that Python imports on port 80.
set -eu
/configure.sh
memcached --user=memcache --listen=127.0.0.1 &
RUCIO_PACKAGE=$(python3 -c 'import rucio; print(rucio.__path__[0])')
export RUCIO_PACKAGE
export RUCIO_WSGI_DAEMON_PROCESSES="${RUCIO_WSGI_DAEMON_PROCESSES:-4}"
export RUCIO_WSGI_DAEMON_THREADS="${RUCIO_WSGI_DAEMON_THREADS:-4}"
mkdir -p /run/apache2
rm -f /run/apache2/pid
exec apache2 -f /tmp/rucio.conf.j2 -D FOREGROUND
