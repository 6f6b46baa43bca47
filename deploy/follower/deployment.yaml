# Runs the follower beside Rucio's chart rucio-daemons, which has no entry for further daemons.
# Fill in the image and the three options. Add your policy package as your other daemons have it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: nsync-follow
spec:
  replicas: 1
  strategy: {type: Recreate}  # two pods must not follow different scopes
  selector:
    matchLabels: {app: nsync-follow}
  template:
    metadata:
      labels: {app: nsync-follow}
    spec:
      containers:
        - name: nsync-follow
          image: REGISTRY/rucio-nsync:TAG
          env:
            - {name: RUCIO_DAEMON, value: nsync-follow}
            - {name: RUCIO_OVERRIDE_CONFIGS, value: /opt/rucio/etc/conf.d/}
            - {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: nsync-follower-database, key: password}}}
          ports:
            - {name: metrics, containerPort: 8080}
          volumeMounts:
            - {name: common, mountPath: /opt/rucio/etc/conf.d/10_common.json, subPath: common.json}
            - {name: follow, mountPath: /opt/rucio/etc/conf.d/20_follow.json, subPath: follow.json}
      volumes:
        - {name: common, secret: {secretName: rucio-daemons.config.common}}  # that of your release
        - {name: follow, configMap: {name: nsync-follow}}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: nsync-follow
data:
  follow.json: |
    {
      "nsync-follow": {"sidecar": "postgresql://follower@db.example.org/sidecar", "vo": "def", "scopes": "atlas.open"},
      "monitor": {"enable_metrics": "True", "metrics_port": "8080"}
    }
