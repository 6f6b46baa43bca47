#!/bin/sh
# Founds a federation of the three instances, with the commands that their operators would run. It
# can be killed and run again.
set -eu
test ! -e /federation/done || exit 0

as() {  # NAME COMMAND...: runs a command of nsync at this instance
    name=$1
    shift
    RUCIO_CONFIG=/federation/$name/rucio.cfg nsync "$@"
}

as atlas init --yes --url https://atlas-nsync:8440 --rucio http://atlas --scope atlas.
RUCIO_CONFIG=/federation/atlas/rucio.cfg nsync serve &
node=$!
curl --fail --insecure --silent --retry 60 --retry-delay 1 --retry-connrefused https://atlas-nsync:8440/health/live

invitation=$(as atlas invite | cut -d "'" -f 2)
as cms join "$invitation" --yes --url https://cms-nsync:8440 --rucio http://cms --scope cms. &
cms=$!
as belle2 join "$invitation" --yes --url https://belle2-nsync:8440 --rucio http://belle2 --scope belle2. &
belle2=$!
until as atlas charter show | grep -q ^belle2:; do
    as atlas approve cms belle2 --yes || sleep 2  # fails until both have asked
done
wait $cms
wait $belle2
kill $node
wait $node
touch /federation/done
