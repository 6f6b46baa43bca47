# As in Rucio's charts. 'config' has the sections of rucio.cfg, and becomes a Secret.
replicaCount: 1

image:
  repository: rucio-nsync  # built from deploy/compose/Dockerfile, with the release of your Rucio
  tag: latest
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The node computes paths and checks names as the server does. So [policy], [database] and [opendata]
# must be the server's. This is the Secret in which the chart rucio-server keeps its 'config':
# 'kubectl get secrets | grep config.common'. With "", write these sections below.
serverConfigSecret: rucio-server.config.common

# These options override those of the server.
config:
  # database: {default: "postgresql+psycopg://rucio:secret@rucio-db/rucio", schema: rucio}
  # policy: {package: ska_rucio_policy, lfn2pfn_algorithm_default: hash}
  # opendata: {rse_expression: OpenData=True}
  common:
    loglevel: INFO  # with DEBUG, the default of Rucio's images, all libraries log too
  nsync:
    instance: ska
    key: /opt/nsync/nsync.key
    listen: 0.0.0.0:8440
    metrics: 0.0.0.0:9440
    # For readers without an account, set config.nsync.public in the values of rucio-server. The node
    # gets it by serverConfigSecret, for 'nsync doctor'. Without that Secret, repeat it here:
    # public: true
    # without a proxy that does TLS:
    # tls_cert: /opt/nsync/tls.pem
    # tls_key: /opt/nsync/tls.key

# The directory that 'nsync init' has made. Only the owner may read the keys.
secretMounts:
  - secretFullName: nsync-keys
    mountPath: /opt/nsync
    defaultMode: 0400

# Copy this block from the values of rucio-server. Each new pod installs the packages into a volume of its own.
policyPackages:
  enabled: false
  mountPath: /opt/policy_packages/
  packages: []
    # - {moduleName: ska_rucio_policy, requirement: ska-rucio-policy==1.4.0, version: 1.4.0}

additionalEnvs: []  # also those by which the server gets options, such as RUCIO_CFG_DATABASE_DEFAULT
podAnnotations: {}

# The node uses a whole core while it publishes or catches up, and Rucio's writers wait for the rows
# that it writes. A limit on the CPU would make them wait longer. For memory, see docs/operator/capacity.md.
resources:
  requests: {memory: 512Mi, cpu: "1"}
  limits: {memory: 1Gi}

# A second pod runs 'nsync verify --continuous' with the same configuration, mounts and resources. Give it
# the credentials for your storage by secretMounts and additionalEnvs: docs/operator/verifying.md.
verify:
  enabled: false
  replicas: 1  # they share the work; the rate is that of each
  args: --read --rate 50MB

# One more pod for each source runs 'nsync import rucio' with --follow and these arguments, which a shell reads.
# Give it the credentials by secretMounts: docs/operator/importing_rucio.md.
imports: {}
  # atlas: https://rucio.example.org --cert /opt/source/proxy.pem

monitoring:
  serviceMonitorEnabled: false
  interval: 30s
  telemetryPath: /metrics
  labels: {release: prometheus-operator}
