# Lets every service run the Rucio of a checkout. Name this file after compose.yml, and the checkout
# in RUCIO_CHECKOUT. Each start of a container takes the checkout as it is then.
x-mounts: &mounts
  volumes:
    - type: bind
      source: ${RUCIO_CHECKOUT:?set it to the absolute path of a checkout of Rucio}
      target: /rucio-checkout
      read_only: true
      bind: {create_host_path: false}
  environment: {PYTHONPATH: /opt/rucio-checkout}

# After with-checkout.sh come the entry points that the services have without this file.
x-server: &server
  <<: *mounts
  entrypoint: [sh, /nsync/with-checkout.sh, sh, /nsync/with-cache-cleaner.sh, /var/cache/rucio-httpd, /docker-entrypoint.sh]
x-node: &node {<<: *mounts, entrypoint: [sh, /nsync/with-checkout.sh, /start-daemon.sh]}
x-program: &program {<<: *mounts, entrypoint: [sh, /nsync/with-checkout.sh, python3, -m]}

services:
  testbed: *program
  atlas: *server
  atlas-nsync: *node
  atlas-daemons: *program
  cms: *server
  cms-nsync: *node
  cms-daemons: *program
  belle2: *server
  belle2-nsync: *node
  belle2-daemons: *program
