{{/* The name of the nodes' StatefulSet and of the headless Service. It leaves room for the longest suffix. */}}
{{- define "klamm.name" -}}
{{- $name := ternary .Release.Name (printf "%s-klamm" .Release.Name) (contains "klamm" .Release.Name) -}}
{{- if not (regexMatch "^[a-z]" $name) -}}
{{- $name = printf "klamm-%s" .Release.Name -}}
{{- end -}}
{{- $name | replace "." "-" | trunc 43 | trimSuffix "-" -}}
{{- end -}}

{{/*
The pods' service account, or nothing for the namespace's default one. The value serviceAccount can be absent, because
`helm upgrade --reuse-values` does not add a newer chart's defaults.
*/}}
{{- define "klamm.serviceAccountName" -}}
{{- with .Values.serviceAccount -}}
{{- if .name }}{{ .name }}{{ else if .create }}{{ include "klamm.name" $ }}{{ end -}}
{{- end -}}
{{- end -}}

{{- define "klamm.selector" -}}
app.kubernetes.io/name: klamm
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/*
The domain of the pods' names, for use in a pod's environment. It omits the cluster's domain on purpose. The kubelet writes the
pod's fully qualified name into /etc/hosts, so a node would find that name before DNS has it.
*/}}
{{- define "klamm.domain" -}}
{{ include "klamm.name" . }}.$(POD_NAMESPACE).svc
{{- end -}}

{{- define "klamm.clusterId" -}}
{{- $hash := printf "%s/%s" .Release.Namespace .Release.Name | sha256sum | trunc 21 -}}
{{- .Values.clusterId | default (printf "%sA" $hash) -}}
{{- end -}}

{{- define "klamm.securityProtocol" -}}
{{- if .Values.auth.secretName }}SASL_{{ end }}{{ if .Values.tls.secretName }}SSL{{ else }}PLAINTEXT{{ end -}}
{{- end -}}

{{/* The two StatefulSets, as YAML. */}}
{{- define "klamm.sets" -}}
- {name: {{ include "klamm.name" . }}, component: node, firstId: 0, replicas: {{ int .Values.nodes }}}
- {name: {{ include "klamm.name" . }}-broker, component: broker, firstId: 100, replicas: {{ int .Values.brokers }}}
{{- end -}}

{{/* The scheme of the pods' HTTP port. */}}
{{- define "klamm.httpScheme" -}}
{{- if get (.Values.config | default dict) "klamm.http.ssl.keystore.location" }}HTTPS{{ else }}HTTP{{ end -}}
{{- end -}}

{{/* Formats labels or annotations, whose values must be strings. */}}
{{- define "klamm.strings" -}}
{{- $strings := dict -}}
{{- range $key, $value := . -}}
{{- $_ := set $strings $key (toString $value) -}}
{{- end -}}
{{- toYaml $strings -}}
{{- end -}}
