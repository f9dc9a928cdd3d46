{{- include "klamm.checks" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "klamm.name" . }}
  labels:
    {{- include "klamm.selector" . | nindent 4 }}
  annotations:
    klamm/cluster-id: {{ include "klamm.clusterId" . | quote }}
    klamm/security-protocol: {{ include "klamm.securityProtocol" . }}
data:
  server.properties: |
    {{- include "klamm.serverProperties" . | trim | nindent 4 }}
  client.properties: |
    {{- include "klamm.clientProperties" . | nindent 4 }}
