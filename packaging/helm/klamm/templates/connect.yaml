{{- $connect := .Values.connect | default dict }}
{{- if $connect.replicas }}
{{- $name := printf "%s-connect" (include "klamm.name" .) }}
{{- $selector := dict "app.kubernetes.io/name" "klamm-connect" "app.kubernetes.io/instance" .Release.Name }}
{{- $config := $connect.config | default dict }}
{{- $connectors := $connect.connectors | default dict }}
{{- $annotations := merge (dict "checksum/config" (list $config $connectors | toJson | sha256sum)) ($connect.podAnnotations | default dict) }}
{{- $isOpen := hasKey $config "listeners" }}
{{- if and $isOpen (not (regexMatch "^https?://(0\\.0\\.0\\.0)?:8083$" (toString $config.listeners))) }}
{{- fail "connect.config.listeners must be http://:8083 or https://:8083" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels:
    {{- toYaml $selector | nindent 4 }}
data:
  {{- $defaults := dict "config.providers" "directory" "config.providers.directory.param.allowed.paths" "/etc/klamm-connect-secrets" }}
  worker.json: {{ merge (deepCopy $config) $defaults | toJson | quote }}
  {{- range $connector, $settings := $connectors }}
  connector-{{ $connector }}.json: {{ dict "name" $connector "config" $settings | toJson | quote }}
  {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- toYaml $selector | nindent 4 }}
spec:
  replicas: {{ int $connect.replicas }}
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      {{- include "klamm.clientMetadata" (list . $selector (dict "podAnnotations" $annotations)) | nindent 6 }}
    spec:
      {{- include "klamm.clientPod" . | nindent 6 }}
      {{- with $connect.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      containers:
        - name: connect
          command: [/usr/bin/klamm, connect]
          args:
            - --command-config=/etc/klamm/client.properties
            - --set=rest.advertised.host.name=$(POD_NAME)
            - /etc/klamm-connect/worker.json
            {{- range $connector, $_ := $connectors }}
            - /etc/klamm-connect/connector-{{ $connector }}.json
            {{- end }}
          {{- if $isOpen }}
          ports:
            - {name: http, containerPort: 8083}
          # The port opens once the connectors have been accepted. A restart does not help while the cluster is down.
          readinessProbe:
            tcpSocket: {port: http}
          {{- end }}
          {{- with $connect.envFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          resources:
            {{- toYaml ($connect.resources | default dict) | nindent 12 }}
          {{- include "klamm.clientContainer" . | nindent 10 }}
            - {name: connect, mountPath: /etc/klamm-connect, readOnly: true}
            {{- if $connect.secretName }}
            - {name: secrets, mountPath: /etc/klamm-connect-secrets, readOnly: true}
            {{- end }}
      volumes:
        {{- include "klamm.clientVolumes" . | nindent 8 }}
        - name: connect
          configMap:
            name: {{ $name }}
        {{- with $connect.secretName }}
        - name: secrets
          secret:
            secretName: {{ quote . }}
        {{- end }}
{{- if $isOpen }}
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
    - {name: http, port: 8083}
{{- end }}
{{- end }}
