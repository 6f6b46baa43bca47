# ../README.md is the manual. values.schema.json refuses each value that this file does not have.
replicaCount: 1

image:
  repository: rucio-nsync  # built from deploy/compose/Dockerfile, in the same checkout as this chart
  tag: latest
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The node computes paths and checks names as the server does. So [policy], [database] and [opendata]
# must be the server's. This is the Secret in which the chart rucio-server keeps its 'config':
# 'kubectl get secrets | grep config.common'. With "", write these sections below.
serverConfigSecret: rucio-server.config.common

# The sections of rucio.cfg, which become a Secret. These options override those of the server.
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
    # mirrors: all  # who may offer copies of your PUBLIC data: all, none, or names of members
    # For readers without an account, set config.nsync.public in the values of rucio-server. The node
    # gets it by serverConfigSecret, for 'nsync doctor'. Without that Secret, repeat it here:
    # public: true
    # To admit the users of other instances, set config.nsync.guests in the values of rucio-server.
    # without a proxy that does TLS:
    # tls_cert: /opt/nsync/tls.pem
    # tls_key: /opt/nsync/tls.key

# The Secret with the key of the node. It must not have the root key.
secretMounts:
  - secretFullName: nsync-keys
    mountPath: /opt/nsync
    defaultMode: 0400

# Each entry runs one command of nsync as a Job, with the node's configuration, until it ends with 0.
# With rootSecret, the Job alone mounts root.key of that Secret, and the command signs without asking.
jobs: {}
  # join:
  #   args: [join, "INVITATION", --url, "https://nsync.ska.example.org", --scope, ska.]
  #   rootSecret: nsync-root

# Each new pod of the node first runs 'nsync bridge install', which upgrades the tables and triggers.
upgradeTables: true

service:
  type: ClusterIP  # with another type, the metrics get a Service of their own, which stays inside the cluster
  annotations: {}

ingress:
  enabled: false
  className: ""
  annotations: {}
  host: ""  # the host in --url
  readersHost: ""  # only for a sidecar: the host in --readers
  tls: []  # as in an Ingress: [{hosts: [nsync.ska.example.org], secretName: nsync-tls}]

# Copy this block from the values of rucio-server. Each new pod installs the packages into a volume of its own.
policyPackages:
  enabled: false
  mountPath: /opt/policy_packages/
  packages: []
    # - {moduleName: ska_rucio_policy, requirement: ska-rucio-policy==1.4.0, version: 1.4.0}

additionalEnvs: []  # also those by which the server gets options, such as RUCIO_CFG_DATABASE_DEFAULT

# These are passed to all pods as they are. The two contexts meet the Pod Security level 'restricted'.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65534  # nobody; some libraries need a user that the image knows
  runAsGroup: 65534
  fsGroup: 65534  # lets that user read the Secrets
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
volumes: []
volumeMounts: []
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""
serviceAccountName: ""
podLabels: {}
podAnnotations: {}
deploymentAnnotations: {}

# The node uses a whole core while it publishes or catches up, and Rucio's writers wait for the rows
# that it writes. A limit on the CPU would make them wait longer. For memory, see docs/operator/capacity.md.
resources:
  requests: {memory: 512Mi, cpu: "1"}
  limits: {memory: 1Gi}

# A second pod runs 'nsync verify --continuous' with the same configuration, mounts and resources. Give it
# the credentials for your storage by volumes and additionalEnvs: docs/operator/verifying.md.
verify:
  enabled: false
  replicas: 1  # they share the work; the rate is that of each
  args: --rate 50MB

# One more pod for each source runs 'nsync import rucio' with --follow and these arguments, which a shell reads.
# Give it the credentials by volumes: docs/operator/importing_rucio.md.
imports: {}
  # atlas: https://rucio.example.org --cert /opt/source/proxy.pem

monitoring:
  serviceMonitorEnabled: false
  interval: 30s
  telemetryPath: /metrics
  labels: {release: prometheus-operator}
