# A sidecar: a node with a database of its own, and no Rucio server (docs/operator/sidecar.md).
# Copy this file, and fill in three values as ../README.md says, or from the rucio.cfg of an existing sidecar.
serverConfigSecret: ""

config:
  database:
    default: ""  # [database] default, with each %% unchanged
  nsync:
    instance: ""  # [nsync] instance
    sidecar: ""  # [nsync] sidecar, in quotes; for a new one, the output of 'openssl rand -hex 8'
    # To answer readers without an account, at the port 'readers' of the service:
    # public: true
    # readers_listen: 0.0.0.0:8441

  # The rest is the same for each sidecar.
  policy: {permission: generic, schema: generic, lfn2pfn_algorithm_default: hash}
  opendata: {rse_expression: OpenData=True}
  cache: {url: /dev/null/no-cache}
  core:
    geoip_download_url: ""
    geoip_download_verify_tls: "True"
    geoip_expire_delay: "30"
    geoip_ignore_error: "True"
    geoip_licence_key: ""
