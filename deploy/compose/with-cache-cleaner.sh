#!/bin/sh
# Runs a command, and meanwhile limits the size of Apache's disk cache. Apache itself deletes no
# expired responses, and each distinct request of a reader adds one.
# Usage: with-cache-cleaner.sh CACHE_DIRECTORY COMMAND...
set -eu
cache=$1
shift

clean() {
    set -- htcacheclean -t -R 4096 -l "${NSYNC_CACHE_LIMIT:-100M}" -p "$cache"
    if [ "$(id -u)" = 0 ]; then  # root should not delete within a directory that Apache can write
        setpriv --reuid "$(stat -c %u "$cache")" --regid "$(stat -c %g "$cache")" --clear-groups "$@"
    else
        "$@"
    fi
}

clean  # a wrong limit stops the container now, before the disk fills
while sleep 60; do
    clean || echo "cleaning $cache failed" >&2
done &
exec "$@"
