# The volume for values-directory.yaml. Chroma's chart creates none for its log service.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: stratalog-data
  namespace: chroma
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      # Enough for 33 hours of writes; see docs/guide/chroma-cluster.md.
      storage: 50Gi
