{{- $controller := list . "controller" -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "holdfast.accountMetadata" $controller | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "holdfast.metadata" $controller | nindent 2 }}
data: {{- include "holdfast.controllerConfig" . | indent 2 }}
---
# The admin Pod fills this while a controller joins.
apiVersion: v1
kind: Secret
metadata: {{- include "holdfast.metadata" (list . "controller-join") | nindent 2 }}
---
apiVersion: v1
kind: Service
metadata: {{- include "holdfast.metadata" $controller | nindent 2 }}
spec:
  clusterIP: None
  # Members must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {{- include "holdfast.selector" $controller | nindent 4 }}
  ports:
    - {name: api, port: 7443}
    {{- if .Values.metrics.enabled }}
    - {name: metrics, port: 9443}
    {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "holdfast.metadata" $controller | nindent 2 }}
spec:
  replicas: {{ .Values.controller.replicas }}
  serviceName: {{ .Release.Name }}-controller
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "holdfast.selector" $controller | nindent 6 }}
  {{- include "holdfast.claim" $controller | nindent 2 }}
  template:
    metadata:
      labels: {{ include "holdfast.podLabels" $controller }}
      annotations:
        checksum/config: {{ include "holdfast.controllerConfig" . | sha256sum | quote }}
    spec:
      {{- include "holdfast.pod" $controller | nindent 6 }}
      securityContext: {{- include "holdfast.unprivileged" . | nindent 8 }}
        {{- with .Values.controller.seLinuxOptions }}
        seLinuxOptions: {{ toJson . }}
        {{- end }}
      terminationGracePeriodSeconds: 60
      {{- if .Values.controller.separateNodes }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "holdfast.selector" $controller | nindent 18 }}
      {{- end }}
      initContainers:
        - name: join
          {{- include "holdfast.container" $controller | nindent 10 }}
          args: [holdfast-pod, join-controller]
          env: {{- include "holdfast.addressEnv" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast-controller}
            - {name: config, mountPath: /etc/holdfast, readOnly: true}
            - {name: join, mountPath: /run/holdfast-join, readOnly: true}
      containers:
        - name: controller
          {{- include "holdfast.container" $controller | nindent 10 }}
          args: [holdfast-controller, run, --config, /etc/holdfast/$(POD_NAME).toml]
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- range $name, $value := .Values.controller.env }}
            - {name: {{ quote $name }}, value: {{ include "holdfast.envValue" $value }}}
            {{- end }}
          ports:
            - {name: api, containerPort: 7443}
            - {name: health, containerPort: 7480}
            {{- if .Values.metrics.enabled }}
            - {name: metrics, containerPort: 9443}
            {{- end }}
          # The delay lets a restarted member catch up before an upgrade or a drain stops the next one.
          {{- include "holdfast.probes" 30 | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/holdfast-controller}
            - {name: config, mountPath: /etc/holdfast, readOnly: true}
            {{- if .Values.controller.secretName }}
            - {name: secrets, mountPath: /run/holdfast-secrets, readOnly: true}
            {{- end }}
      volumes:
        - {name: config, configMap: {name: {{ .Release.Name }}-controller}}
        - {name: join, secret: {secretName: {{ .Release.Name }}-controller-join, defaultMode: 0440}}
        {{- with .Values.controller.secretName }}
        - {name: secrets, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
        {{- end }}
{{- /* A budget for a single controller would either allow everything or block every drain. */}}
{{- if gt (int .Values.controller.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "holdfast.metadata" $controller | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "holdfast.selector" $controller | nindent 6 }}
{{- end }}
{{- if .Values.metrics.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}-controller
  namespace: {{ quote .Release.Namespace }}
  labels: {{ merge (include "holdfast.labels" $controller | fromYaml) .Values.metrics.serviceMonitor.labels | toJson }}
spec:
  selector:
    matchLabels: {{- include "holdfast.selector" $controller | nindent 6 }}
  endpoints:
    - {port: metrics, path: /metrics}
{{- end }}
