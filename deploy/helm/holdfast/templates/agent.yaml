{{- if .Values.agent.enabled }}
{{- $agent := list . "agent" }}
{{- $claimDirs := list }}
{{- with .Values.agent.claims }}
{{- if .enabled }}
{{- $claimDirs = .kubeletDir | empty | ternary .volumeDirs (append .volumeDirs (print .kubeletDir "/pods")) }}
{{- end }}
{{- end }}
{{- $stateDir := printf "%s/%s/%s" .Values.agent.stateDir .Release.Namespace .Release.Name -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "holdfast.accountMetadata" $agent | nindent 2 }}
automountServiceAccountToken: {{ not (empty .Values.agent.namespaces) }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "holdfast.metadata" $agent | nindent 2 }}
data:
  agent.toml: | {{- include "holdfast.agentConfig" . | nindent 4 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "holdfast.metadata" $agent | nindent 2 }}
spec:
  # With the default of one Pod, a single node that cannot join would block the update of all agents.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 50%}}
  selector:
    matchLabels: {{- include "holdfast.selector" $agent | nindent 6 }}
  template:
    metadata:
      labels: {{ include "holdfast.podLabels" $agent }}
      annotations:
        checksum/config: {{ include "holdfast.agentConfig" . | sha256sum | quote }}
    spec:
      {{- include "holdfast.pod" $agent | nindent 6 }}
      securityContext:
        runAsUser: 0
        runAsGroup: 0
        seccompProfile: {type: RuntimeDefault}
        {{- with .Values.agent.seLinuxOptions }}
        seLinuxOptions: {{ toJson . }}
        {{- end }}
      terminationGracePeriodSeconds: 60
      # Only this container has the token.
      initContainers:
        - name: join
          {{- include "holdfast.container" $agent | nindent 10 }}
          args: [holdfast-pod, join-agent]
          env:
            - {name: HOLDFAST_NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          volumeMounts:
            - {name: state, mountPath: /var/lib/holdfast-agent}
            - {name: config, mountPath: /etc/holdfast, readOnly: true}
            - {name: join, mountPath: /run/holdfast-join, readOnly: true}
      containers:
        - name: agent
          {{- include "holdfast.container" $agent | nindent 10 }}
          args: [holdfast-agent, run]
          env:
            - {name: HOLDFAST_NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            {{- range $name, $value := .Values.agent.env }}
            - {name: {{ quote $name }}, value: {{ include "holdfast.envValue" $value }}}
            {{- end }}
          ports:
            - {name: health, containerPort: 7480}
          {{- include "holdfast.probes" 0 | nindent 10 }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/holdfast-agent}
            - {name: scratch, mountPath: /var/lib/holdfast-agent-scratch}
            - {name: config, mountPath: /etc/holdfast, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.agent.secretName }}
            - {name: secrets, mountPath: /run/holdfast-secrets, readOnly: true}
            {{- end }}
            {{- /* Without propagation, a disk that is mounted later would be backed up as an empty directory. */}}
            {{- range $index, $path := .Values.agent.hostPaths }}
            {{- if not (has $path $.Values.agent.restorePaths) }}
            - {name: host-{{ $index }}, mountPath: {{ print "/host" $path | quote }}, readOnly: true, mountPropagation: HostToContainer}
            {{- end }}
            {{- end }}
            {{- range $index, $path := .Values.agent.restorePaths }}
            - {name: restore-{{ $index }}, mountPath: {{ print "/host" $path | quote }}, mountPropagation: HostToContainer}
            {{- end }}
            {{- /* These are not below /host, so that a file source cannot read them. */}}
            {{- range $index, $path := $claimDirs }}
            - {name: claims-{{ $index }}, mountPath: {{ print "/node" $path | quote }}, readOnly: true, mountPropagation: HostToContainer}
            {{- end }}
      volumes:
        - {name: state, hostPath: {path: {{ print $stateDir "/state" | quote }}, type: DirectoryOrCreate}}
        - {name: scratch, hostPath: {path: {{ print $stateDir "/scratch" | quote }}, type: DirectoryOrCreate}}
        - {name: config, configMap: {name: {{ .Release.Name }}-agent}}
        - {name: join, secret: {secretName: {{ .Release.Name }}-agent-join, defaultMode: 0400}}
        - {name: tmp, emptyDir: {}}
        {{- with .Values.agent.secretName }}
        - {name: secrets, secret: {secretName: {{ quote . }}, defaultMode: 0400}}
        {{- end }}
        {{- range $index, $path := .Values.agent.hostPaths }}
        {{- if not (has $path $.Values.agent.restorePaths) }}
        - {name: host-{{ $index }}, hostPath: {path: {{ quote $path }}, type: Directory}}
        {{- end }}
        {{- end }}
        {{- range $index, $path := .Values.agent.restorePaths }}
        - {name: restore-{{ $index }}, hostPath: {path: {{ quote $path }}, type: {{ has $path $.Values.agent.hostPaths | ternary "Directory" "DirectoryOrCreate" }}}}
        {{- end }}
        {{- range $index, $path := $claimDirs }}
        - {name: claims-{{ $index }}, hostPath: {path: {{ quote $path }}, type: {{ has $path $.Values.agent.claims.volumeDirs | ternary "DirectoryOrCreate" "Directory" }}}}
        {{- end }}
{{- end }}
