# Chroma's clients send no token and use no TLS, so only this policy keeps other pods from using the log.
# It has no effect unless the cluster's network plugin enforces policies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: rust-log-service
  namespace: chroma
spec:
  podSelector:
    matchLabels:
      app: rust-log-service
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchExpressions:
              - key: app
                operator: In
                values:
                  - compaction-service
                  - fn-consumer
                  - garbage-collector
                  - query-service
                  - rust-frontend-service
      ports:
        - port: 50051
    # The metrics and the status page. Change the namespace to the one in which Prometheus runs.
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: 9464
---
# Lets the service reach Chroma's system database, even if other policies restrict the namespace. A policy isolates
# the pods that it selects, so this one admits all pods of the namespace, which include Chroma's own.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: sysdb
  namespace: chroma
spec:
  podSelector:
    matchLabels:
      app: sysdb
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
      ports:
        - port: 50051
