{{/* The templates that take a list expect the root context and the name of a component. */}}

{{/* Claims inherit these labels. Argo CD would delete claims with `app.kubernetes.io/instance` along with the application. */}}
{{- define "holdfast.selector" -}}
app.kubernetes.io/name: holdfast
holdfast/release: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "holdfast.labels" -}}
{{ include "holdfast.selector" . }}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
{{- end }}

{{- define "holdfast.metadata" -}}
name: {{ (first .).Release.Name }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels: {{- include "holdfast.labels" . | nindent 2 }}
{{- end }}

{{- define "holdfast.accountMetadata" -}}
{{ include "holdfast.metadata" . }}
{{- with (get (first .).Values (last .)).serviceAccountAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The chart's own labels take precedence, because the selectors depend on them. */}}
{{- define "holdfast.podLabels" -}}
{{ merge (include "holdfast.labels" . | fromYaml) ((get (first .).Values (last .)).podLabels | default dict) | toJson }}
{{- end }}

{{/* The fields that all Pods have. */}}
{{- define "holdfast.pod" -}}
{{- $values := get (first .).Values (last .) -}}
serviceAccountName: {{ (first .).Release.Name }}-{{ last . }}
enableServiceLinks: false
imagePullSecrets: {{ toJson (first .).Values.imagePullSecrets }}
nodeSelector: {{ toJson $values.nodeSelector }}
tolerations: {{ toJson $values.tolerations }}
{{- end }}

{{/* The fields that all containers have. */}}
{{- define "holdfast.container" -}}
{{- $root := first . -}}
image: {{ required "set `image` to the image that deploy/image.sh has built" $root.Values.image | quote }}
imagePullPolicy: {{ $root.Values.imagePullPolicy }}
resources: {{ toJson (get $root.Values (last .)).resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
    {{- if eq (last .) "agent" }}
    # To read and restore the files of any owner, and to run the servers of test restores under their own accounts.
    add: [CHOWN, DAC_OVERRIDE, FOWNER, FSETID, KILL, SETGID, SETUID]
    {{- end }}
{{- end }}

{{- define "holdfast.unprivileged" -}}
runAsNonRoot: true
runAsUser: 7443
runAsGroup: 7443
fsGroup: 7443
# The default would make the keys readable by the group at every start.
fsGroupChangePolicy: OnRootMismatch
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* Expects the number of seconds before the Pod can be ready. */}}
{{- define "holdfast.probes" -}}
startupProbe: {httpGet: {path: /healthz, port: health}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 60}
livenessProbe: {httpGet: {path: /healthz, port: health}, periodSeconds: 20, timeoutSeconds: 10, failureThreshold: 6}
readinessProbe: {httpGet: {path: /readyz, port: health}, initialDelaySeconds: {{ . }}, periodSeconds: 10, timeoutSeconds: 5}
{{- end }}

{{/* Claims from a template outlive the StatefulSet, so uninstalling keeps the data. */}}
{{- define "holdfast.claim" -}}
{{- $values := get (first .).Values (last .) -}}
persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
      annotations:
        helm.sh/resource-policy: keep
        argocd.argoproj.io/sync-options: Prune=false,Delete=false
    spec:
      accessModes: [ReadWriteOnce]
      {{- with $values.storageClass }}
      storageClassName: {{ quote . }}
      {{- end }}
      resources: {requests: {storage: {{ quote $values.size }}}}
{{- end }}

{{- define "holdfast.controllerDomain" -}}
{{ .Release.Name }}-controller.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Helm reads numbers as floats, and `quote` alone would turn 10000000 into "1e+07". */}}
{{- define "holdfast.envValue" -}}
{{ kindIs "float64" . | ternary (toJson .) . | quote }}
{{- end }}

{{- define "holdfast.addressEnv" -}}
- {name: HOLDFAST_RELEASE, value: {{ quote .Release.Name }}}
- {name: HOLDFAST_CONTROLLER_DOMAIN, value: {{ include "holdfast.controllerDomain" . | quote }}}
{{- end }}

{{/* One file per Pod. There are always three, so that adding controllers does not restart the first. */}}
{{- define "holdfast.controllerConfig" -}}
{{- range until 3 }}
{{ $.Release.Name }}-controller-{{ . }}.toml: |
  data_dir = "/var/lib/holdfast-controller/data"
  identity_dir = "/var/lib/holdfast-controller/identity"

  [node]
  # A controller that has joined uses the ID that it was assigned.
  id = {{ add1 . }}
  listen = "0.0.0.0:7443"
  advertise = "{{ $.Release.Name }}-controller-{{ . }}.{{ include "holdfast.controllerDomain" $ }}:7443"

  [[store]]
  path = "/var/lib/holdfast-controller/store"

  [telemetry]
  health_listen = "0.0.0.0:7480"
  {{- if $.Values.metrics.enabled }}
  metrics_listen = "0.0.0.0:9443"
  metrics_allow_remote = true
  {{- end }}
{{- end }}
{{- end }}

{{/* TOML allows a table only once, so the chart's setting is added to the [telemetry] of `agent.config`, if it has one. */}}
{{- define "holdfast.agentConfig" -}}
{{- $config := .Values.agent.config | default "" -}}
{{- $header := `(?m)^[ \t]*\[[ \t]*telemetry[ \t]*\]` -}}
{{- $telemetry := "[telemetry]\nhealth_listen = \"0.0.0.0:7480\"" -}}
state_dir = "/var/lib/holdfast-agent"
allow = [{{ range .Values.agent.hostPaths }}{{ print "/host" . | quote }}, {{ end }}]
restore_targets = [{{ range .Values.agent.restorePaths }}{{ print "/host" . | quote }}, {{ end }}]
test_restores = "automatic"
discovery = false

{{ regexReplaceAllLiteral $header $config $telemetry }}
{{- if .Values.agent.namespaces }}

[kubernetes.cluster]
in_cluster = true
{{- with .Values.agent.claims }}
{{- if .enabled }}

[kubernetes.cluster.claims]
host_root = "/node"
{{- with .kubeletDir }}
kubelet_dir = {{ quote . }}
{{- end }}
volume_dirs = {{ toJson .volumeDirs }}
hooks = {{ .hooks }}
{{- end }}
{{- end }}
{{- end }}
{{- if not (regexMatch $header $config) }}

{{ $telemetry }}
{{- end }}
{{- end }}
