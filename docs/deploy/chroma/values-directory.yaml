# Values for Chroma's distributed-chroma chart that replace its log service with stratalogd on a volume.
# Its pod starts once the volume has a log; see docs/guide/chroma-cluster.md.
rustLogService:
  image:
    # Build the image from docs/deploy/Containerfile and push it to your own registry.
    repository: registry.example.com/stratalogd
    tag: "0.1.0"
  # These settings apply only to Chroma's own log service.
  command: null
  configuration: null
  # A directory has one writer. To run more replicas, use values-postgres.yaml.
  replicaCount: 1
  hpa:
    enabled: false
  resources:
    requests: { cpu: 500m, memory: 1Gi }
    limits: { cpu: 2, memory: 2Gi }
  otherEnvConfig: |
    - name: STRATALOG_DIRECTORY
      value: /data/log
    # Chroma's API has no authentication, so network-policy.yaml must restrict it. The chart fixes its port.
    - name: STRATALOG_ALLOW_ANONYMOUS
      value: "true"
    - name: STRATALOG_CHROMA_LISTEN
      value: 0.0.0.0:50051
    # Chroma's system database, in the same namespace. Chroma's API is not served without it.
    - name: STRATALOG_CHROMA_SYSDB
      value: sysdb:50051
    # Keep compacted records for 30 hours, so that a nightly backup of the system database can be restored. The log
    # then needs space for 33 hours of writes.
    - name: STRATALOG_RETENTION__COMPACTED_SECONDS
      value: "108000"
    # The full API, for `kubectl exec` and `kubectl port-forward`.
    - name: STRATALOG_LISTEN
      value: 127.0.0.1:50052
    - name: STRATALOG_STATUS_LISTEN
      value: 0.0.0.0:9464
    - name: STRATALOG_LIMITS__MAX_MEMORY_BYTES
      value: "536870912"
  additionalVolumes:
    - name: data
      persistentVolumeClaim:
        claimName: stratalog-data
  additionalVolumeMounts:
    - name: data
      mountPath: /data
