# Three Rucio instances that share open data. Each has a database, a server, daemons, a storage and an
# nsync node. Passwords are "secret", and the storages ask for none: use this file for tests only.
# The names and ports of the services are also in src/nsync/testbed/containers.py.
name: nsync

# Each image is built by one service. Compose builds at the same time, and two builds of one tag collide.
x-build: &build
  context: ../..
  dockerfile: deploy/compose/Dockerfile
  args: {RELEASE: "${RUCIO_RELEASE:-41.5.1}"}

x-health: &health {interval: 5s, timeout: 30s, start_period: 15m}

x-settings: &settings
  X509_CERT_DIR: /testbed/certificates  # those of the storages
  RUCIO_CFG_NSYNC_PUBLIC: ${NSYNC_PUBLIC:-true}  # the servers answer readers without an account
  RUCIO_CFG_NSYNC_GUESTS: ${NSYNC_GUESTS:-true}  # and admit the users of other instances
  RUCIO_CFG_NSYNC_METRICS: 0.0.0.0:9440
  RUCIO_SERVER_TYPE: all
  RUCIO_WSGI_DAEMON_PROCESSES: 1  # each one takes seconds to import Rucio

# Rucio's entry points make rucio.cfg from the image's defaults, this file, and the variables RUCIO_CFG_….
x-atlas: &atlas {<<: *settings, RUCIO_OVERRIDE_CONFIGS: /testbed/atlas/etc/rucio.cfg}
x-cms: &cms {<<: *settings, RUCIO_OVERRIDE_CONFIGS: /testbed/cms/etc/rucio.cfg}
x-belle2: &belle2 {<<: *settings, RUCIO_OVERRIDE_CONFIGS: /testbed/belle2/etc/rucio.cfg}

x-database: &database
  image: postgres:16
  environment: {POSTGRES_USER: rucio, POSTGRES_PASSWORD: secret}
  healthcheck: {<<: *health, test: pg_isready --username rucio --host 127.0.0.1}

x-service: &service
  pull_policy: never
  volumes: ["testbed:/testbed"]
  depends_on: {testbed: {condition: service_healthy}}

x-server: &server
  <<: *service
  image: rucio-nsync-server:${RUCIO_RELEASE:-41.5.1}
  tmpfs: /opt/rucio/etc  # so that each start makes a new rucio.cfg
  healthcheck: {<<: *health, test: curl --fail --silent http://127.0.0.1/ping}

x-node: &node
  <<: *service
  image: rucio-nsync:${RUCIO_RELEASE:-41.5.1}
  tmpfs: /opt/rucio/etc
  healthcheck: {<<: *health, test: curl --fail --insecure --silent https://127.0.0.1:8440/health/ready}

x-program: &program  # one of the testbed's programs
  <<: *service
  image: rucio-nsync-testbed:${RUCIO_RELEASE:-41.5.1}
  entrypoint: [python3, -m]
  working_dir: /  # so the commands find ./testbed

x-storage: &storage
  <<: *program
  command: [nsync.testbed.programs.storage, "443", rse, storage-tls/tls.pem, storage-tls/tls.key, 0.0.0.0]
  healthcheck: {<<: *health, test: curl --fail --insecure --silent https://127.0.0.1/ping}

x-daemons: &daemons  # Rucio's, as threads of one process, with a stand-in for FTS
  <<: *program
  healthcheck: {<<: *health, test: curl --fail --silent http://127.0.0.1:8446/ping}

services:
  testbed:  # prepares the instances, founds their federation, and is the network between the nodes
    <<: *program
    build: {<<: *build, target: testbed}
    command: [nsync.testbed.containers, /testbed]
    environment: {X509_CERT_DIR: /testbed/certificates}
    healthcheck: {<<: *health, test: "bash -c ': < /dev/tcp/127.0.0.1/8442'"}  # its last port
    depends_on:
      atlas-db: {condition: service_healthy}
      cms-db: {condition: service_healthy}
      belle2-db: {condition: service_healthy}

  atlas:
    <<: *server
    build: {<<: *build, target: server}
    environment: *atlas
    ports: ["127.0.0.1:${ATLAS_PORT:-8081}:80"]
  atlas-nsync:
    <<: *node
    build: {<<: *build, target: node}
    environment: *atlas
  atlas-daemons:
    <<: *daemons
    command: [nsync.testbed.programs.daemons, /testbed, atlas]
    environment: {RUCIO_CONFIG: /testbed/atlas/etc/rucio.cfg}
  atlas-storage: {<<: *storage, working_dir: /testbed/atlas}
  atlas-db: {<<: *database, volumes: ["atlas-db:/var/lib/postgresql/data"]}

  cms:
    <<: *server
    environment: *cms
    ports: ["127.0.0.1:${CMS_PORT:-8082}:80"]
  cms-nsync:
    <<: *node
    environment: *cms
  cms-daemons:
    <<: *daemons
    command: [nsync.testbed.programs.daemons, /testbed, cms]
    environment: {RUCIO_CONFIG: /testbed/cms/etc/rucio.cfg}
  cms-storage: {<<: *storage, working_dir: /testbed/cms}
  cms-db: {<<: *database, volumes: ["cms-db:/var/lib/postgresql/data"]}

  belle2:
    <<: *server
    environment: *belle2
    ports: ["127.0.0.1:${BELLE2_PORT:-8083}:80"]
  belle2-nsync:
    <<: *node
    environment: *belle2
  belle2-daemons:
    <<: *daemons
    command: [nsync.testbed.programs.daemons, /testbed, belle2]
    environment: {RUCIO_CONFIG: /testbed/belle2/etc/rucio.cfg}
  belle2-storage: {<<: *storage, working_dir: /testbed/belle2}
  belle2-db: {<<: *database, volumes: ["belle2-db:/var/lib/postgresql/data"]}

volumes: {atlas-db: , cms-db: , belle2-db: , testbed: }
