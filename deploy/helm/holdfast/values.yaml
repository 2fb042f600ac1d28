# See docs/operate/helm.md.

# Required: the image from deploy/image.sh, such as registry.example.com/holdfast:0.5.0.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []
# The cluster's DNS domain. It is part of the controllers' addresses, so do not change it later.
clusterDomain: cluster.local

controller:
  # 1 or 3.
  replicas: 1
  # Each controller's claim holds the catalog and all backups. Kubernetes does not allow changing these two later.
  size: 100Gi
  storageClass: ""
  # Whether three controllers must run on different nodes.
  separateNodes: true
  # Environment variables, such as HTTPS_PROXY for buckets.
  env: {}
  # An existing Secret with the credentials files of stores. It is mounted at /run/holdfast-secrets.
  secretName: ""
  # For cloud identities, such as the annotation eks.amazonaws.com/role-arn or the label azure.workload.identity/use.
  serviceAccountAnnotations: {}
  podLabels: {}
  # The Pods' SELinux context: user, role, type and level.
  seLinuxOptions: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  nodeSelector: {}
  tolerations: []

# The Pod that sets up the cluster and runs holdfastctl. Its claim holds keys that decrypt every backup.
admin:
  size: 1Gi
  storageClass: ""
  resources:
    requests: {cpu: 10m, memory: 64Mi}
  nodeSelector: {}
  tolerations: []

agent:
  enabled: true
  # The limits of the token with which nodes join. Changes apply to the next `holdfast-pod renew-token`.
  token:
    uses: 16
    ttl: 90d
  # Directories of the nodes that may be backed up. They must exist, and are mounted read-only below /host.
  hostPaths: []
  # Directories of the nodes that restores may write to. They are created, and mounted below /host.
  restorePaths: []
  # Namespaces whose objects may be backed up. The agent of every node can read their Secrets.
  namespaces: []
  # Allows backups of the contents of the claims in those namespaces.
  claims:
    enabled: false
    # The kubelet's root directory, for all volumes other than hostPath ones. It also has the Secrets of the node's Pods.
    # Set it to "" if `volumeDirs` covers all volumes.
    kubeletDir: /var/lib/kubelet
    # The directories of hostPath and local volumes, such as /opt/local-path-provisioner or /var/lib/rancher/k3s/storage.
    volumeDirs: []
    # Runs the hooks in the annotations of Pods. The agents may then run any command in those namespaces' Pods.
    hooks: false
  # Environment variables, such as HTTPS_PROXY for buckets or OTEL_EXPORTER_OTLP_ENDPOINT for traces.
  env: {}
  # Additional sections of agent.toml, such as [postgres.NAME] or [telemetry]. The chart sets `telemetry.health_listen`.
  config: ""
  # An existing Secret with the passwords and credentials files that `config` refers to. It is mounted at
  # /run/holdfast-secrets.
  secretName: ""
  # As for the controllers. The agents of all nodes share the identity.
  serviceAccountAnnotations: {}
  podLabels: {}
  # On nodes that enforce SELinux, access to host directories needs a type such as spc_t.
  seLinuxOptions: {}
  # Holds each node's identity, keys and test restores, below NAMESPACE/RELEASE.
  stateDir: /var/lib/holdfast-nodes
  resources:
    requests: {cpu: 50m, memory: 128Mi}
  nodeSelector: {}
  tolerations: []

# The shared web console, behind oauth2-proxy. See docs/operate/shared-console.md.
console:
  enabled: false
  # Required: the HTTPS address that browsers use. Route it to port 80 of the Service RELEASE-console.
  url: ""
  # The groups whose members may start and cancel backups and test restores.
  operatorGroups: []
  # The groups whose members may view. If it is empty, everyone who can sign in may.
  viewerGroups: []
  proxy:
    image: quay.io/oauth2-proxy/oauth2-proxy:v7.15.3
    # Required: the OpenID Connect provider.
    issuerUrl: ""
    clientId: holdfast
    # Required: an existing Secret with the keys client-secret and cookie-secret (32 random characters).
    secretName: ""
    # Required: the domains of the people who may sign in.
    emailDomains: []
    scope: openid email groups
    extraArgs: []
    resources:
      requests: {cpu: 10m, memory: 32Mi}
  resources:
    requests: {cpu: 10m, memory: 64Mi}
  nodeSelector: {}
  tolerations: []

metrics:
  # Serves the controllers' metrics on port 9443 of their Pods, without TLS or authentication.
  enabled: false
  serviceMonitor:
    # Needs `metrics.enabled` and the Prometheus Operator.
    enabled: false
    labels: {}
