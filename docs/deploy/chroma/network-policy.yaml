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
# The service trusts the positions in Chroma's system database, and raises versions there. This policy admits the service
# and the other pods of Chroma's chart. If your cluster denies egress by default, also allow the service to reach it.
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
        - podSelector:
            matchExpressions:
              - key: app
                operator: In
                values:
                  - compaction-service
                  - fn-consumer
                  - foundation-server
                  - garbage-collector
                  - query-service
                  - rust-frontend-service
                  - rust-log-service
                  - work-queue-service
      ports:
        - port: 50051
