# Three Rucio instances that share open data. Each has a database, a server and an nsync node.
# Rucio's images turn a variable RUCIO_CFG_SECTION_OPTION into an option of rucio.cfg. The password is
# that of Rucio's images: use this file for tests only. RUCIO_RELEASE chooses another Rucio.
name: nsync

x-settings: &settings
  RUCIO_SERVER_TYPE: all
  RUCIO_CFG_API_ENDPOINTS_ADD: nsync  # the server's image has it anyway; 'nsync doctor' looks for it
  RUCIO_CFG_CLIENT_ACCOUNT: root
  RUCIO_CFG_CLIENT_AUTH_TYPE: userpass
  RUCIO_CFG_CLIENT_USERNAME: ddmlab
  RUCIO_CFG_CLIENT_PASSWORD: secret
  RUCIO_CFG_COMMON_LOGLEVEL: INFO
  RUCIO_CFG_NSYNC_METRICS: 0.0.0.0:9440
  RUCIO_CFG_NSYNC_PUBLIC: ${NSYNC_PUBLIC:-true}  # the servers answer readers without an account

x-atlas: &atlas
  <<: *settings
  RUCIO_CFG_DATABASE_DEFAULT: postgresql+psycopg://rucio:secret@atlas-db/rucio
  RUCIO_CFG_CLIENT_RUCIO_HOST: http://atlas
  RUCIO_CFG_CLIENT_AUTH_HOST: http://atlas
  RUCIO_OVERRIDE_CONFIGS: /federation/atlas/rucio.cfg  # here, 'nsync init' writes its options

x-cms: &cms
  <<: *settings
  RUCIO_CFG_DATABASE_DEFAULT: postgresql+psycopg://rucio:secret@cms-db/rucio
  RUCIO_CFG_CLIENT_RUCIO_HOST: http://cms
  RUCIO_CFG_CLIENT_AUTH_HOST: http://cms
  RUCIO_OVERRIDE_CONFIGS: /federation/cms/rucio.cfg

x-belle2: &belle2
  <<: *settings
  RUCIO_CFG_DATABASE_DEFAULT: postgresql+psycopg://rucio:secret@belle2-db/rucio
  RUCIO_CFG_CLIENT_RUCIO_HOST: http://belle2
  RUCIO_CFG_CLIENT_AUTH_HOST: http://belle2
  RUCIO_OVERRIDE_CONFIGS: /federation/belle2/rucio.cfg

x-database: &database
  image: postgres:16
  environment: {POSTGRES_USER: rucio, POSTGRES_PASSWORD: secret}
  healthcheck: {test: pg_isready --username rucio --host 127.0.0.1, interval: 2s, retries: 30}

x-tables: &tables  # makes Rucio's tables at the first start, and keeps the rucio.cfg for the federation
  image: rucio/rucio-init:release-${RUCIO_RELEASE:-41.5.1}
  volumes: ["federation:/federation"]
  entrypoint:
    - bash
    - -ec
    - test -e $$RUCIO_OVERRIDE_CONFIGS ||
      { /docker-entrypoint.sh; install -D /opt/rucio/etc/rucio.cfg $$RUCIO_OVERRIDE_CONFIGS; }

# Each image is built by one service. Compose builds at the same time, and two builds of one tag collide.
x-build: &build
  context: ../..
  dockerfile: deploy/compose/Dockerfile
  args: {RELEASE: "${RUCIO_RELEASE:-41.5.1}"}

x-server: &server
  image: rucio-nsync-server:${RUCIO_RELEASE:-41.5.1}
  pull_policy: never
  tmpfs: /opt/rucio/etc  # so that each start makes a new rucio.cfg
  depends_on: {federation: {condition: service_completed_successfully}}

x-nsync: &nsync
  image: rucio-nsync:${RUCIO_RELEASE:-41.5.1}
  pull_policy: never
  tmpfs: /opt/rucio/etc
  volumes: ["federation:/federation"]

x-node: &node
  <<: *nsync
  depends_on: {federation: {condition: service_completed_successfully}}
  healthcheck: {test: curl --fail --insecure --silent https://localhost:8440/health/ready, interval: 10s}

services:
  atlas-db: {<<: *database, volumes: ["atlas:/var/lib/postgresql/data"]}
  atlas-tables: {<<: *tables, environment: *atlas, depends_on: {atlas-db: {condition: service_healthy}}}
  atlas: {<<: *server, environment: *atlas, build: {<<: *build, target: server}}
  atlas-nsync: {<<: *node, environment: *atlas}

  cms-db: {<<: *database, volumes: ["cms:/var/lib/postgresql/data"]}
  cms-tables: {<<: *tables, environment: *cms, depends_on: {cms-db: {condition: service_healthy}}}
  cms: {<<: *server, environment: *cms}
  cms-nsync: {<<: *node, environment: *cms}

  belle2-db: {<<: *database, volumes: ["belle2:/var/lib/postgresql/data"]}
  belle2-tables: {<<: *tables, environment: *belle2, depends_on: {belle2-db: {condition: service_healthy}}}
  belle2: {<<: *server, environment: *belle2}
  belle2-nsync: {<<: *node, environment: *belle2}

  federation:  # ends when all three instances are members
    <<: *nsync
    build: {<<: *build, target: node}
    entrypoint: [sh, /nsync/federate.sh]
    networks: {default: {aliases: [atlas-nsync]}}  # others join while it runs the node of atlas
    depends_on:
      atlas-tables: {condition: service_completed_successfully}
      cms-tables: {condition: service_completed_successfully}
      belle2-tables: {condition: service_completed_successfully}

volumes: {atlas: , cms: , belle2: , federation: }
