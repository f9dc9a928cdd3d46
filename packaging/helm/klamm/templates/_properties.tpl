{{/* The settings that are the same on all pods. The others are in each pod's environment. */}}
{{- define "klamm.serverProperties" -}}
{{- $replicas := min 3 (int .Values.nodes) -}}
{{- $minIsr := max 1 (sub $replicas 1) -}}
{{- $protocol := include "klamm.securityProtocol" . -}}
{{- $settings := dict
  "log.dirs" "/var/lib/klamm/data"
  "controller.listener.names" "CONTROLLER"
  "inter.broker.listener.name" "INTERNAL"
  "listener.security.protocol.map" (printf "INTERNAL:%s,CONTROLLER:%s,EXTERNAL:%s" $protocol $protocol $protocol)
  "klamm.http.listener" ":8080"
  "klamm.standalone" "false"
  "klamm.await.own.address" "true"
  "initial.broker.registration.timeout.ms" 3600000
  "default.replication.factor" $replicas
  "min.insync.replicas" $minIsr
  "offsets.topic.replication.factor" $replicas
  "share.coordinator.state.topic.replication.factor" $replicas
  "share.coordinator.state.topic.min.isr" $minIsr
  "transaction.state.log.replication.factor" $replicas
  "transaction.state.log.min.isr" $minIsr
-}}
{{- if .Values.tls.secretName -}}
{{- $_ := set $settings "ssl.truststore.location" "/etc/klamm-tls/ca.crt" -}}
{{- if .Values.tls.keyStoreKey -}}
{{- $_ := set $settings "ssl.keystore.location" (printf "/etc/klamm-tls/%s" .Values.tls.keyStoreKey) -}}
{{- else -}}
{{- $settings = merge $settings (dict
  "config.providers" "dir"
  "config.providers.dir.class" "org.apache.kafka.common.config.provider.DirectoryConfigProvider"
  "ssl.keystore.key" "${dir:/etc/klamm-tls:tls.key}"
  "ssl.keystore.certificate.chain" "${dir:/etc/klamm-tls:tls.crt}"
) -}}
{{- end -}}
{{- end -}}
{{- if .Values.auth.secretName -}}
{{- $settings = merge $settings (dict
  "sasl.enabled.mechanisms" "SCRAM-SHA-512"
  "sasl.mechanism.controller.protocol" "SCRAM-SHA-512"
  "sasl.mechanism.inter.broker.protocol" "SCRAM-SHA-512"
  "authorizer.class.name" "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
  "super.users" "User:admin;User:node"
) -}}
{{- end -}}
{{- range $key, $value := .Values.config -}}
{{- if not (kindIs "invalid" $value) -}}
{{- $separator := ternary ";" "," (eq $key "super.users") -}}
{{- $text := include "klamm.propertyValue" (ternary (join $separator $value) $value (kindIs "slice" $value)) -}}
{{- /* The nodes depend on the chart's own entries in these two lists. */ -}}
{{- with get (pick $settings "super.users" "config.providers") $key -}}
{{- $text = printf "%s%s%s" . $separator $text -}}
{{- end -}}
{{- $_ := set $settings $key $text -}}
{{- end -}}
{{- end -}}
{{- range $key, $value := $settings -}}
{{ $key }}={{ $value }}
{{ end -}}
{{- end -}}

{{/* Formats a YAML value for a properties file. Helm reads every number as a float, which it would print with an exponent. */}}
{{- define "klamm.propertyValue" -}}
{{- if and (kindIs "float64" .) (eq (floor .) .) -}}
{{- printf "%.0f" . | replace "9223372036854775808" "9223372036854775807" -}}
{{- else -}}
{{- toString . | replace "\\" "\\\\" | replace "\n" "\\n" -}}
{{- end -}}
{{- end -}}

{{/* The settings with which `klamm` commands in a pod connect as the administrator. */}}
{{- define "klamm.clientProperties" -}}
bootstrap.servers=${env:POD_ADDRESS}:9092
security.protocol={{ include "klamm.securityProtocol" . }}
{{- if .Values.tls.secretName }}
ssl.ca.location=/etc/klamm-tls/ca.crt
{{- end }}
{{- if .Values.auth.secretName }}
sasl.mechanism=SCRAM-SHA-512
sasl.username=admin
sasl.password=${env:KAFKA_CLIENT_PASSWORDS}
{{- end }}
{{- end -}}
