apiVersion: v1
kind: Service
metadata:
  name: {{ include "klamm.name" . }}
  labels:
    {{- include "klamm.selector" . | nindent 4 }}
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  # The nodes need each other's names to become ready, and clients keep using a node that is catching up.
  publishNotReadyAddresses: true
  selector:
    {{- include "klamm.selector" . | nindent 4 }}
  ports:
    - {name: kafka, port: 9092}
    - {name: controller, port: 9093}
    - {name: http, port: 8080}
{{- $external := .Values.external }}
{{- range $set := ternary (include "klamm.sets" . | fromYamlArray) list (not (empty $external.type)) }}
{{- range $index := until (int $set.replicas) }}
{{- $id := add (int $set.firstId) $index }}
{{- $pod := printf "%s-%d" $set.name $id }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}-external
  labels:
    {{- include "klamm.selector" $ | nindent 4 }}
    app.kubernetes.io/component: external
  {{- $annotations := deepCopy ($external.annotations | default dict) }}
  {{- if eq $external.type "LoadBalancer" }}
  {{- $_ := set $annotations "external-dns.alpha.kubernetes.io/hostname" (printf "%s.%s" $pod $external.domain) }}
  {{- end }}
  {{- with $annotations }}
  annotations:
    {{- include "klamm.strings" . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $external.type }}
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    - name: external
      port: 9094
      {{- if eq $external.type "NodePort" }}
      nodePort: {{ add (int $external.nodePortBase) $id }}
      {{- end }}
{{- end }}
{{- end }}
