{{- $gateway := .Values.gateway | default dict }}
{{- if $gateway.file }}
{{- if and .Values.auth.secretName (not $gateway.secretName) }}
{{- fail "the gateway faces the internet, so it needs its own login; set gateway.secretName to a Secret with the keys username and password" }}
{{- else if .Values.auth.secretName }}
{{- include "klamm.checkSecret" (list . $gateway.secretName (list "username" "password")) }}
{{- end }}
{{- $name := printf "%s-gateway" (include "klamm.name" .) }}
{{- $selector := dict "app.kubernetes.io/name" "klamm-gateway" "app.kubernetes.io/instance" .Release.Name }}
{{- $annotations := merge (dict "checksum/file" (list $gateway.file $gateway.properties | toJson | sha256sum)) ($gateway.podAnnotations | default dict) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels:
    {{- toYaml $selector | nindent 4 }}
data:
  gateway.toml: {{ quote $gateway.file }}
  client.properties: |
    {{- include "klamm.clientProperties" . | replace "sasl.username=admin" "sasl.username=${env:KAFKA_CLIENT_USERS}" | nindent 4 }}
    {{- range $key, $value := $gateway.properties }}
    {{ $key }}={{ $value }}
    {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- toYaml $selector | nindent 4 }}
spec:
  replicas: {{ dig "replicas" 2 $gateway }}
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      {{- include "klamm.clientMetadata" (list . $selector (dict "podAnnotations" $annotations)) | nindent 6 }}
    spec:
      {{- include "klamm.clientPod" . | nindent 6 }}
      containers:
        - name: gateway
          command: [/usr/bin/klamm, gateway, /etc/klamm/gateway.toml]
          args: [--command-config=/etc/klamm/client.properties, "--listener=:8082", "--metrics-listener=:8085"]
          ports:
            - {name: http, containerPort: 8082}
            - {name: metrics, containerPort: 8085}
          # The ports open after the first check of the cluster. Neither probe fails while the cluster is down.
          readinessProbe:
            tcpSocket: {port: http}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            failureThreshold: 6
          resources:
            {{- toYaml ($gateway.resources | default dict) | nindent 12 }}
          {{- include "klamm.clientContainer" (dict "Values" .Values "Chart" .Chart "Release" .Release "login" $gateway.secretName) | nindent 10 }}
      volumes:
        # The secrets lie beside the file, so that it can name them without a directory.
        - name: config
          projected:
            sources:
              - configMap: {name: {{ $name }}}
              {{- with $gateway.secretName }}
              - secret: {name: {{ quote . }}}
              {{- end }}
        {{- include "klamm.authorityVolume" . | nindent 8 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- toYaml $selector | nindent 4 }}
spec:
  selector:
    {{- toYaml $selector | nindent 4 }}
  ports:
    - {name: http, port: 8082}
    - {name: metrics, port: 8085}
{{- if .Values.monitoring.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels:
    {{- include "klamm.strings" (merge (dict) $selector (.Values.monitoring.labels | default dict)) | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  endpoints:
    - port: metrics
      path: /metrics
{{- end }}
{{- end }}
