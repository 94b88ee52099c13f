# Exposes the metrics and the status page of each pod, because Chroma's chart declares only the gRPC port.
apiVersion: v1
kind: Service
metadata:
  name: rust-log-service-metrics
  namespace: chroma
spec:
  clusterIP: None
  # The alerts need the metrics of a pod that is not ready.
  publishNotReadyAddresses: true
  selector:
    app: rust-log-service
  ports:
    - name: metrics
      port: 9464
      targetPort: 9464
