{{- $name := include "klamm.name" . }}
{{- $external := merge (dict) .Values.external (dict "type" "") }}
{{- $controllers := list }}
{{- range $id := until (int .Values.nodes) }}
{{- $controllers = append $controllers (printf "%s-%d.%s:9093" $name $id (include "klamm.domain" $)) }}
{{- end }}
{{- $scheme := include "klamm.httpScheme" . }}
{{- /* Unlike a spread constraint, these terms also work on Kubernetes nodes that have no zone. */}}
{{- $terms := list }}
{{- range $topologyKey, $weight := dict "kubernetes.io/hostname" 100 "topology.kubernetes.io/zone" 50 }}
{{- $selector := dict "matchLabels" (include "klamm.selector" $ | fromYaml) }}
{{- $terms = append $terms (dict "weight" $weight "podAffinityTerm" (dict "topologyKey" $topologyKey "labelSelector" $selector)) }}
{{- end }}
{{- $affinity := deepCopy (.Values.affinity | default dict) }}
{{- if not $affinity.podAntiAffinity }}
{{- $_ := set $affinity "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" $terms) }}
{{- end }}
{{- range $set := include "klamm.sets" . | fromYamlArray }}
{{- if int $set.replicas }}
{{- $isController := eq $set.component "node" }}
{{- /* The pod's own listener comes first, because the controller probes that one to find out whether a broker has died. */}}
{{- $listeners := list "INTERNAL://:9092" }}
{{- $advertised := list "INTERNAL://$(POD_ADDRESS):9092" }}
{{- if $isController }}
{{- $listeners = append $listeners "CONTROLLER://:9093" }}
{{- $advertised = append $advertised "CONTROLLER://$(POD_ADDRESS):9093" }}
{{- end }}
{{- if $external.type }}
{{- $listeners = append $listeners "EXTERNAL://:9094" }}
{{- end }}
{{- if eq $external.type "LoadBalancer" }}
{{- $advertised = append $advertised (printf "EXTERNAL://$(POD_NAME).%s:9094" $external.domain) }}
{{- else if eq $external.type "NodePort" }}
{{- /* Variables cannot be added, so the node id is padded to three digits and appended to the thousands. */}}
{{- $port := printf "%d%s$(KAFKA_NODE_ID)" (div (int $external.nodePortBase) 1000) (ternary "00" "" $isController) }}
{{- $advertised = append $advertised (printf "EXTERNAL://%s:%s" ($external.host | default "$(HOST_IP)") $port) }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $set.name }}
  labels:
    {{- include "klamm.selector" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $set.component }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $set.replicas }}
  {{- if not $isController }}
  ordinals:
    start: {{ $set.firstId }}
  # Kubernetes would restart a broker and a node at the same time, because it updates each StatefulSet on its own.
  updateStrategy:
    type: OnDelete
  {{- end }}
  # A pod cannot become ready before a majority of the controllers is running.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "klamm.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $set.component }}
  template:
    metadata:
      labels:
        {{- include "klamm.selector" $ | nindent 8 }}
        app.kubernetes.io/component: {{ $set.component }}
        {{- with $.Values.podLabels }}
        {{- include "klamm.strings" . | nindent 8 }}
        {{- end }}
      annotations:
        klamm/config-checksum: {{ include "klamm.serverProperties" $ | sha256sum | quote }}
        {{- with $.Values.podAnnotations }}
        {{- include "klamm.strings" . | nindent 8 }}
        {{- end }}
    spec:
      {{- with include "klamm.serviceAccountName" $ }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      automountServiceAccountToken: {{ ($.Values.serviceAccount).automountToken | default false }}
      # A Service named kafka would add variables such as KAFKA_PORT, which look like settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 120
      securityContext:
        {{- toYaml $.Values.podSecurityContext | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "priorityClassName" "nodeSelector" "tolerations" }}
      {{- if get $.Values $key }}
      {{- pick $.Values $key | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      affinity:
        {{- toYaml $affinity | nindent 8 }}
      containers:
        - name: klamm
          image: "{{ $.Values.image.repository }}:{{ $.Values.image.tag | default $.Chart.AppVersion }}"
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: POD_ADDRESS
              value: $(POD_NAME).{{ include "klamm.domain" $ }}
            {{- if eq $external.type "NodePort" }}
            - name: HOST_IP
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            {{- end }}
            - name: CLUSTER_ID
              value: {{ include "klamm.clusterId" $ | quote }}
            - name: KAFKA_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: KAFKA_PROCESS_ROLES
              value: {{ ternary "broker,controller" "broker" $isController }}
            - name: KAFKA_CONTROLLER_QUORUM_BOOTSTRAP_SERVERS
              value: {{ join "," $controllers }}
            - name: KAFKA_LISTENERS
              value: {{ join "," $listeners }}
            - name: KAFKA_ADVERTISED_LISTENERS
              value: {{ join "," $advertised }}
            {{- with $.Values.auth.secretName }}
            - name: KAFKA_CLIENT_USERS
              value: admin
            - name: KAFKA_CLIENT_PASSWORDS
              valueFrom: {secretKeyRef: {name: {{ quote . }}, key: admin-password}}
            - name: KAFKA_INTER_BROKER_USER
              value: node
            - name: KAFKA_INTER_BROKER_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ quote . }}, key: node-password}}
            - name: KAFKA_CONTROLLER_USER
              value: node
            - name: KAFKA_CONTROLLER_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ quote . }}, key: node-password}}
            {{- end }}
            {{- with $.Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with $.Values.envFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - {name: kafka, containerPort: 9092}
            {{- if $isController }}
            - {name: controller, containerPort: 9093}
            {{- end }}
            {{- if $external.type }}
            - {name: external, containerPort: 9094}
            {{- end }}
            - {name: http, containerPort: 8080}
          # /livez responds from the beginning of startup, so a long recovery needs no startup probe.
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # The next pod may restart once this one has been in sync for 30 seconds. By then, no DNS cache has its old address.
          readinessProbe:
            httpGet: {path: /syncedz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 4
            successThreshold: 7
            failureThreshold: 2
          resources:
            {{- toYaml $.Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /var/lib/klamm}
            - {name: config, mountPath: /etc/klamm, readOnly: true}
            {{- if $.Values.tls.secretName }}
            - {name: tls, mountPath: /etc/klamm-tls, readOnly: true}
            {{- end }}
            {{- with $.Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        {{- with $.Values.tls.secretName }}
        - name: tls
          secret:
            secretName: {{ quote . }}
            items:
              {{- range include "klamm.tlsKeys" $ | fromYamlArray }}
              - {key: {{ quote . }}, path: {{ quote . }}}
              {{- end }}
        {{- end }}
        {{- with $.Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $.Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ $.Values.storage.size | quote }}
{{- end }}
{{- end }}
