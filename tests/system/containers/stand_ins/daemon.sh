#!/bin/bash
# Becomes the daemon RUCIO_DAEMON. A shell reads RUCIO_DAEMON_ARGS, so they can have quotes.
/configure.sh
memcached --user=memcache --listen=127.0.0.1 &
eval "set -- ${RUCIO_DAEMON_ARGS:-}"
exec python3 "/usr/local/bin/rucio-$RUCIO_DAEMON" "$@"
