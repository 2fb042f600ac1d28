# A read-only service account for Holdfast backups: kubectl apply -f rbac.yaml
# It can read every Secret in the cluster, so protect its token like an administrator's.
apiVersion: v1
kind: Namespace
metadata:
  name: holdfast
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: holdfast-backup
  namespace: holdfast
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: holdfast-backup
rules:
  # Do not add "get" here: it would include subresources such as nodes/proxy, which can run commands in containers.
  - apiGroups: ["*"]
    resources: ["*"]
    verbs: [list]
  - apiGroups: [""]
    resources: [namespaces, persistentvolumes]
    verbs: [get]
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: holdfast-backup
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: holdfast-backup
subjects:
  - kind: ServiceAccount
    name: holdfast-backup
    namespace: holdfast
---
# A token that does not expire, for an agent outside the cluster. An agent with `in_cluster = true` does not need it.
apiVersion: v1
kind: Secret
metadata:
  name: holdfast-backup-token
  namespace: holdfast
  annotations:
    kubernetes.io/service-account.name: holdfast-backup
type: kubernetes.io/service-account-token
