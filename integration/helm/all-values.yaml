# Enables every template of the chart.
image: holdfast
imagePullSecrets: [{name: registry}]
controller:
  replicas: 3
  env: {HTTPS_PROXY: "http://proxy.example.com:3128"}
  nodeSelector: {disk: large}
agent:
  hostPaths: [/srv, /opt]
  restorePaths: [/srv, /var/restores]
  namespaces: [shop]
  claims: {enabled: true, volumeDirs: [/opt/local-path-provisioner]}
  secretName: passwords
  tolerations: [{operator: Exists}]
  config: |
    [redis.cache]
    url = "redis://cache.shop:6379"
metrics:
  enabled: true
  serviceMonitor: {enabled: true, labels: {release: prometheus}}
