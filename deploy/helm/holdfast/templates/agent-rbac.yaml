{{- if and .Values.agent.enabled .Values.agent.namespaces }}
{{- $name := printf "holdfast:%s:%s" .Release.Namespace .Release.Name }}
{{- $labels := include "holdfast.labels" (list . "agent") | fromYaml | toJson }}
{{- $subjects := dict "kind" "ServiceAccount" "name" (print .Release.Name "-agent") "namespace" .Release.Namespace | list | toJson -}}
# The cluster-scoped objects that belong to a namespace's backup.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: {{ quote $name }}, labels: {{ $labels }}}
rules:
  - {apiGroups: [""], resources: [namespaces], resourceNames: {{ toJson .Values.agent.namespaces }}, verbs: [get]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get]}
  - {apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: {{ quote $name }}, labels: {{ $labels }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $name }}}
subjects: {{ $subjects }}
{{- range .Values.agent.namespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: {{ quote $name }}, namespace: {{ quote . }}, labels: {{ $labels }}}
rules:
  # Do not add "get": it would include subresources such as pods/exec.
  - {apiGroups: ["*"], resources: ["*"], verbs: [list]}
  {{- if and $.Values.agent.claims.enabled $.Values.agent.claims.hooks }}
  - {apiGroups: [""], resources: [pods/exec], verbs: [get, create]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: {{ quote $name }}, namespace: {{ quote . }}, labels: {{ $labels }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ quote $name }}}
subjects: {{ $subjects }}
{{- end }}
{{- end }}
