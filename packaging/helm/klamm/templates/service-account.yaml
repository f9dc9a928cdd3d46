{{- if (.Values.serviceAccount).create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "klamm.serviceAccountName" . | quote }}
  labels:
    {{- include "klamm.selector" . | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations:
    {{- include "klamm.strings" . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
