# A cluster of three Klamm nodes, for any namespace. packaging/kubernetes/render generates this file from the Helm chart.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: klamm
  labels:
    app.kubernetes.io/name: klamm
    app.kubernetes.io/instance: "klamm"
spec:
  # One budget covers the nodes and the brokers, because a partition can have replicas on both.
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: klamm
      app.kubernetes.io/instance: "klamm"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: klamm
  labels:
    app.kubernetes.io/name: klamm
    app.kubernetes.io/instance: "klamm"
  annotations:
    klamm/cluster-id: "c8d28a8a4d41fa654ff12A"
    klamm/security-protocol: PLAINTEXT
data:
  server.properties: |
    controller.listener.names=CONTROLLER
    default.replication.factor=3
    initial.broker.registration.timeout.ms=3600000
    inter.broker.listener.name=INTERNAL
    klamm.await.own.address=true
    klamm.http.listener=:8080
    klamm.standalone=false
    listener.security.protocol.map=INTERNAL:PLAINTEXT,CONTROLLER:PLAINTEXT,EXTERNAL:PLAINTEXT
    log.dirs=/var/lib/klamm/data
    min.insync.replicas=2
    offsets.topic.replication.factor=3
    share.coordinator.state.topic.min.isr=2
    share.coordinator.state.topic.replication.factor=3
    transaction.state.log.min.isr=2
    transaction.state.log.replication.factor=3
  client.properties: |
    bootstrap.servers=${env:POD_ADDRESS}:9092
    security.protocol=PLAINTEXT
---
apiVersion: v1
kind: Service
metadata:
  name: klamm
  labels:
    app.kubernetes.io/name: klamm
    app.kubernetes.io/instance: "klamm"
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  # The nodes need each other's names to become ready, and clients keep using a node that is catching up.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: klamm
    app.kubernetes.io/instance: "klamm"
  ports:
    - {name: kafka, port: 9092}
    - {name: controller, port: 9093}
    - {name: http, port: 8080}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: klamm
  labels:
    app.kubernetes.io/name: klamm
    app.kubernetes.io/instance: "klamm"
    app.kubernetes.io/component: node
spec:
  serviceName: klamm
  replicas: 3
  # A pod cannot become ready before a majority of the controllers is running.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: klamm
      app.kubernetes.io/instance: "klamm"
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        app.kubernetes.io/name: klamm
        app.kubernetes.io/instance: "klamm"
        app.kubernetes.io/component: node
      annotations:
        klamm/config-checksum: "c4318ab879101f961b741ac1507c08a6482356102940b3b4cc2600b13048709d"
    spec:
      automountServiceAccountToken: false
      # A Service named kafka would add variables such as KAFKA_PORT, which look like settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 120
      securityContext:
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 1000
        runAsNonRoot: true
        runAsUser: 1000
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/instance: klamm
                  app.kubernetes.io/name: klamm
              topologyKey: kubernetes.io/hostname
            weight: 100
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/instance: klamm
                  app.kubernetes.io/name: klamm
              topologyKey: topology.kubernetes.io/zone
            weight: 50
      containers:
        - name: klamm
          image: "klamm:0.4.0"
          imagePullPolicy: IfNotPresent
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: POD_ADDRESS
              value: $(POD_NAME).klamm.$(POD_NAMESPACE).svc
            - name: CLUSTER_ID
              value: "c8d28a8a4d41fa654ff12A"
            - name: KAFKA_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: KAFKA_PROCESS_ROLES
              value: broker,controller
            - name: KAFKA_CONTROLLER_QUORUM_BOOTSTRAP_SERVERS
              value: klamm-0.klamm.$(POD_NAMESPACE).svc:9093,klamm-1.klamm.$(POD_NAMESPACE).svc:9093,klamm-2.klamm.$(POD_NAMESPACE).svc:9093
            - name: KAFKA_LISTENERS
              value: INTERNAL://:9092,CONTROLLER://:9093
            - name: KAFKA_ADVERTISED_LISTENERS
              value: INTERNAL://$(POD_ADDRESS):9092,CONTROLLER://$(POD_ADDRESS):9093
          ports:
            - {name: kafka, containerPort: 9092}
            - {name: controller, containerPort: 9093}
            - {name: http, containerPort: 8080}
          # /livez responds from the beginning of startup, so a long recovery needs no startup probe.
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: HTTP}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # The next pod may restart once this one has been in sync for 30 seconds. By then, no DNS cache has its old address.
          readinessProbe:
            httpGet: {path: /syncedz, port: http, scheme: HTTP}
            periodSeconds: 5
            timeoutSeconds: 4
            successThreshold: 7
            failureThreshold: 2
          resources:
            requests:
              cpu: 250m
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /var/lib/klamm}
            - {name: config, mountPath: /etc/klamm, readOnly: true}
      volumes:
        - name: config
          configMap:
            name: klamm
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: "20Gi"
