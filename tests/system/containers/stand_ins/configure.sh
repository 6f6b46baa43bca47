#!/bin/sh
# Makes rucio.cfg unless there is one: from the defaults, RUCIO_OVERRIDE_CONFIGS and RUCIO_CFG_*.
config=/opt/rucio/etc/rucio.cfg
test -f $config || python3 /usr/local/rucio/tools/merge_rucio_configs.py --use-env --destination $config \
    --source /tmp/rucio.config.default.cfg ${RUCIO_OVERRIDE_CONFIGS:-}
