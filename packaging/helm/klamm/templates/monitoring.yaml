{{- $labels := merge (include "klamm.selector" . | fromYaml) (.Values.monitoring.labels | default dict) }}
{{- if .Values.monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "klamm.name" . }}
  labels:
    {{- include "klamm.strings" $labels | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "klamm.selector" . | nindent 6 }}
      app.kubernetes.io/component: headless
  endpoints:
    - port: http
      path: /metrics
      {{- if eq (include "klamm.httpScheme" .) "HTTPS" }}
      # Prometheus connects to the pods' IP addresses, which their certificate does not contain.
      scheme: https
      tlsConfig:
        insecureSkipVerify: true
      {{- end }}
      {{- with .Values.monitoring.loginSecretName }}
      basicAuth:
        username: {name: {{ quote . }}, key: username}
        password: {name: {{ quote . }}, key: password}
      {{- end }}
      # The alert rules need a job for each cluster, and an instance that keeps its name when a pod gets a new address.
      relabelings:
        - {targetLabel: job, replacement: "{{ .Release.Namespace }}/{{ include "klamm.name" . }}"}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if .Values.monitoring.alertRules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "klamm.name" . }}
  labels:
    {{- include "klamm.strings" $labels | nindent 4 }}
spec:
  {{- .Files.Get "prometheus-alerts.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
