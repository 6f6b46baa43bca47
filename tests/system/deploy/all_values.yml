# Values of the chart that turn on each of its parts, except the ServiceMonitor, which Kubernetes does not know.
imagePullSecrets: [{name: registry}]
config:
  nsync: {readers_listen: "0.0.0.0:8441"}
secretMounts:  # the forms that the values of rucio-server have
  - {secretFullName: nsync-keys, mountPath: /opt/nsync}
  - {secretFullName: policy.files, mountPath: /opt/policy/schema.py, subPath: schema.py}
  - {secretFullName: policy.files, mountPath: /opt/policy/permission.py, subPath: permission.py}
  - {secretFullName: policy.files, mountPath: /opt/policy/__init__.py, subPath: __init__.py, volumeName: policy-init}
  - {secretName: proxy, mountPath: /opt/proxy}
jobs:
  join:
    args: [join, an invitation, --url, "https://nsync.ska.example.org", --scope, ska.]
    rootSecret: nsync-root
service: {type: LoadBalancer, annotations: {example.org/service: a}}
ingress:
  enabled: true
  className: nginx
  annotations: {example.org/ingress: b}
  host: nsync.ska.example.org
  readersHost: data.ska.example.org
  tls: [{hosts: [nsync.ska.example.org], secretName: nsync-tls}]
policyPackages:
  enabled: true
  packages: [{moduleName: ska_policy, requirement: ska-policy==1.4.0, version: 1.4.0}]
  ephemeralVolume: false
  pvc: {createPvc: true, name: policy}
  resources: {requests: {storage: 100Mi}}
  storageClass: {name: shared}
additionalEnvs: [{name: X509_USER_PROXY, value: /opt/proxy/x509up}]
podSecurityContext: {runAsUser: 1000, fsGroup: 2000}
securityContext: {readOnlyRootFilesystem: false}
volumes: [{name: grid-cas, persistentVolumeClaim: {claimName: grid-cas}}]
volumeMounts: [{name: grid-cas, mountPath: /etc/grid-security/certificates, readOnly: true}]
nodeSelector: {zone: a}
tolerations: [{key: dedicated, operator: Exists}]
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{matchExpressions: [{key: disk, operator: Exists}]}]
topologySpreadConstraints: [{maxSkew: 1, topologyKey: zone, whenUnsatisfiable: ScheduleAnyway}]
priorityClassName: data
serviceAccountName: nsync
podLabels: {team: ddm}
podAnnotations: {example.org/pod: c}
deploymentAnnotations: {example.org/deployment: d}
verify: {enabled: true, replicas: 2}
imports: {atlas: "https://rucio.example.org"}
