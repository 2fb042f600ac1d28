{{- $admin := list . "admin" -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "holdfast.metadata" $admin | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "holdfast.metadata" $admin | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ .Release.Name }}-controller-join, {{ .Release.Name }}-agent-join{{ if (.Values.console).enabled }}, {{ .Release.Name }}-console-user{{ end }}]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "holdfast.metadata" $admin | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }}-admin}
subjects:
  - {kind: ServiceAccount, name: {{ .Release.Name }}-admin, namespace: {{ quote .Release.Namespace }}}
---
# The admin Pod puts the token with which nodes join here.
apiVersion: v1
kind: Secret
metadata: {{- include "holdfast.metadata" (list . "agent-join") | nindent 2 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "holdfast.metadata" $admin | nindent 2 }}
spec:
  replicas: 1
  serviceName: {{ .Release.Name }}-admin
  # Lets an upgrade replace a Pod that is not ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "holdfast.selector" $admin | nindent 6 }}
  {{- include "holdfast.claim" $admin | nindent 2 }}
  template:
    metadata:
      labels: {{- include "holdfast.labels" $admin | nindent 8 }}
    spec:
      {{- include "holdfast.pod" $admin | nindent 6 }}
      securityContext: {{- include "holdfast.unprivileged" . | nindent 8 }}
      containers:
        - name: admin
          {{- include "holdfast.container" $admin | nindent 10 }}
          args: [holdfast-pod, admin]
          env:
            {{- include "holdfast.addressEnv" . | nindent 12 }}
            - {name: HOLDFAST_CONFIG_DIR, value: /var/lib/holdfast-admin/cluster/context}
            - {name: HOLDFAST_CONTROLLERS, value: {{ quote .Values.controller.replicas }}}
            - {name: HOLDFAST_TOKEN_USES, value: {{ ternary .Values.agent.token.uses 0 .Values.agent.enabled | quote }}}
            - {name: HOLDFAST_TOKEN_TTL, value: {{ quote .Values.agent.token.ttl }}}
            {{- if (.Values.console).enabled }}
            - {name: HOLDFAST_CONSOLE_ROLE, value: {{ empty .Values.console.operatorGroups | ternary "viewer" "operator" }}}
            {{- end }}
          readinessProbe: {exec: {command: [test, -e, /tmp/ready]}, periodSeconds: 15, timeoutSeconds: 10}
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast-admin}
            - {name: tmp, mountPath: /tmp}
            - {name: var-tmp, mountPath: /var/tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: var-tmp, emptyDir: {}}
