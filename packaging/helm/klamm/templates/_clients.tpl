{{/* The parts that the pods with client commands share. They connect as the administrator, unless the argument has a Secret as its `login`. */}}

{{- define "klamm.clientPod" -}}
enableServiceLinks: false
automountServiceAccountToken: false
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $key := list "imagePullSecrets" "priorityClassName" "nodeSelector" "tolerations" }}
{{- if get $.Values $key }}
{{ pick $.Values $key | toYaml }}
{{- end }}
{{- end }}
{{- end -}}

{{/* This ends with the list of mounts, so that the caller can add to it. */}}
{{- define "klamm.clientContainer" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
env:
  - name: POD_NAME
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  - name: POD_NAMESPACE
    valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
  # client.properties connects to this host, which here is the nodes' Service.
  - name: POD_ADDRESS
    value: {{ include "klamm.domain" . }}
  {{- if and .Values.auth.secretName .login }}
  - name: KAFKA_CLIENT_USERS
    valueFrom: {secretKeyRef: {name: {{ quote .login }}, key: username}}
  - name: KAFKA_CLIENT_PASSWORDS
    valueFrom: {secretKeyRef: {name: {{ quote .login }}, key: password}}
  {{- else if .Values.auth.secretName }}
  - name: KAFKA_CLIENT_PASSWORDS
    valueFrom: {secretKeyRef: {name: {{ quote .Values.auth.secretName }}, key: admin-password}}
  {{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
volumeMounts:
  - {name: config, mountPath: /etc/klamm, readOnly: true}
  {{- if .Values.tls.secretName }}
  - {name: tls, mountPath: /etc/klamm-tls, readOnly: true}
  {{- end }}
{{- end -}}

{{- define "klamm.clientVolumes" -}}
- name: config
  configMap:
    name: {{ include "klamm.name" . }}
{{- include "klamm.authorityVolume" . }}
{{- end -}}

{{- define "klamm.authorityVolume" -}}
{{- with .Values.tls.secretName }}
- name: tls
  secret:
    secretName: {{ quote . }}
    items:
      - {key: ca.crt, path: ca.crt}
{{- end }}
{{- end -}}

{{/* A pod's metadata. The arguments are the root, the pod's own labels, and its section of the values. */}}
{{- define "klamm.clientMetadata" -}}
labels:
  {{- include "klamm.strings" (merge (dict) (index . 1) ((first .).Values.podLabels | default dict)) | nindent 2 }}
{{- with (last .).podAnnotations }}
annotations:
  {{- include "klamm.strings" . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* A container with a `klamm backup` command. The arguments are the root, the command, and its further options. */}}
{{- define "klamm.backupContainer" -}}
{{- $backup := (first .).Values.backup -}}
- name: {{ index . 1 }}
  command: [/usr/bin/klamm, backup, {{ index . 1 }}]
  args:
    - {{ $backup.url | default "/var/lib/klamm-backups" | quote }}
    - --command-config=/etc/klamm/client.properties
    - --verbose
    {{- range $key, $value := $backup.store }}
    - {{ printf "--store=%s=%v" $key $value | quote }}
    {{- end }}
    {{- range last . }}
    - {{ quote . }}
    {{- end }}
  {{- with $backup.envFrom }}
  envFrom:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  resources:
    {{- toYaml ($backup.resources | default dict) | nindent 4 }}
  {{- include "klamm.clientContainer" (first .) | nindent 2 }}
    {{- if $backup.secretName }}
    - {name: keys, mountPath: /etc/klamm-backup, readOnly: true}
    {{- end }}
    {{- if $backup.claimName }}
    - {name: backups, mountPath: /var/lib/klamm-backups}
    {{- end }}
{{- end -}}
