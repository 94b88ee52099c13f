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
      storage: 50Gi
