{{- if (.Values.console).enabled }}
{{- $console := list . "console" }}
{{- $values := .Values.console }}
{{- $url := required "set `console.url` to the address that browsers use" $values.url | trimSuffix "/" }}
{{- $secret := required "set `console.proxy.secretName` to the Secret with the proxy's secrets" $values.proxy.secretName }}
{{- if not $values.proxy.emailDomains }}
{{- fail "set `console.proxy.emailDomains` to the domains of the people who may sign in" }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "holdfast.metadata" $console | nindent 2 }}
automountServiceAccountToken: false
---
# The admin Pod puts the credentials of the user `console` here. They contain no vault keys.
apiVersion: v1
kind: Secret
metadata: {{- include "holdfast.metadata" (list . "console-user") | nindent 2 }}
---
apiVersion: v1
kind: Service
metadata: {{- include "holdfast.metadata" $console | nindent 2 }}
spec:
  selector: {{- include "holdfast.selector" $console | nindent 4 }}
  ports:
    - {name: http, port: 80, targetPort: http}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "holdfast.metadata" $console | nindent 2 }}
spec:
  # A form is valid only in the process that rendered it.
  replicas: 1
  selector:
    matchLabels: {{- include "holdfast.selector" $console | nindent 6 }}
  template:
    metadata:
      labels: {{- include "holdfast.labels" $console | nindent 8 }}
    spec:
      {{- include "holdfast.pod" $console | nindent 6 }}
      securityContext: {{- include "holdfast.unprivileged" . | nindent 8 }}
      containers:
        - name: console
          {{- include "holdfast.container" $console | nindent 10 }}
          args:
            - holdfast-pod
            - console
            - {{ print "--url=" $url | quote }}
            {{- range $values.operatorGroups }}
            - {{ print "--operator-group=" . | quote }}
            {{- end }}
            {{- range $values.viewerGroups }}
            - {{ print "--viewer-group=" . | quote }}
            {{- end }}
          startupProbe: {exec: {command: [test, -S, /run/holdfast-console/console.sock]}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 180}
          # Restarts the console when its credentials have been replaced.
          livenessProbe: {exec: {command: [cmp, /run/holdfast-join/context.tar, /tmp/context.tar]}, periodSeconds: 20, timeoutSeconds: 10}
          volumeMounts:
            - {name: user, mountPath: /run/holdfast-join, readOnly: true}
            - {name: socket, mountPath: /run/holdfast-console}
            - {name: tmp, mountPath: /tmp}
        - name: proxy
          image: {{ quote $values.proxy.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          resources: {{ toJson $values.proxy.resources }}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          # deploy/examples/oauth2-proxy.cfg explains these settings.
          args:
            - --http-address=0.0.0.0:4180
            - --upstream=unix:///run/holdfast-console/console.sock
            - --provider=oidc
            - --code-challenge-method=S256
            - --insecure-oidc-skip-nonce=false
            - --skip-provider-button
            - --session-cookie-minimal
            - --cookie-samesite=lax
            - --cookie-expire=8h
            - {{ print "--redirect-url=" $url "/oauth2/callback" | quote }}
            - {{ print "--oidc-issuer-url=" (required "set `console.proxy.issuerUrl`" $values.proxy.issuerUrl) | quote }}
            - {{ print "--client-id=" $values.proxy.clientId | quote }}
            - {{ print "--scope=" $values.proxy.scope | quote }}
            {{- range $values.proxy.emailDomains }}
            - {{ print "--email-domain=" . | quote }}
            {{- end }}
            {{- range $values.proxy.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - {name: OAUTH2_PROXY_CLIENT_SECRET, valueFrom: {secretKeyRef: {name: {{ quote $secret }}, key: client-secret}}}
            - {name: OAUTH2_PROXY_COOKIE_SECRET, valueFrom: {secretKeyRef: {name: {{ quote $secret }}, key: cookie-secret}}}
          ports:
            - {name: http, containerPort: 4180}
          readinessProbe: {httpGet: {path: /ping, port: http}, periodSeconds: 10, timeoutSeconds: 5}
          volumeMounts:
            - {name: socket, mountPath: /run/holdfast-console}
      volumes:
        - {name: user, secret: {secretName: {{ .Release.Name }}-console-user, defaultMode: 0440}}
        # Every container that mounts this volume can claim any identity.
        - {name: socket, emptyDir: {medium: Memory}}
        - {name: tmp, emptyDir: {medium: Memory}}
{{- end }}
