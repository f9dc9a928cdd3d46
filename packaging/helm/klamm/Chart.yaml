apiVersion: v2
name: klamm
description: Klamm, a message broker that speaks Apache Kafka's protocol
type: application
version: 0.4.0
appVersion: "0.4.0"
# The pods read their node id from a label that Kubernetes 1.28 introduced.
kubeVersion: ">=1.28.0-0"
keywords: [kafka, messaging, streaming]
