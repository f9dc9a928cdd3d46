apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "klamm.name" . }}
  labels:
    {{- include "klamm.selector" . | nindent 4 }}
spec:
  # One budget covers the nodes and the brokers, because a partition can have replicas on both.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "klamm.selector" . | nindent 6 }}
