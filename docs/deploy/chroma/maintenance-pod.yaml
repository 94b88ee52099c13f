# Mounts the log's volume for commands that need the service to be stopped. Run them with `kubectl exec`.
#
# Starting this pod once also makes a new volume writable by the image's user, which Chroma's chart cannot do
# because it has no setting for fsGroup.
apiVersion: v1
kind: Pod
metadata:
  name: stratalog-maintenance
  namespace: chroma
spec:
  securityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
  containers:
    - name: maintenance
      image: registry.example.com/stratalogd:0.1.0
      # The image has no `sleep`, so an idle service on a scratch log keeps the pod running.
      args: [--dir, /scratch/log, --listen, "127.0.0.1:50051"]
      env:
        - { name: STRATALOG_CREATE_LOG, value: "true" }
      volumeMounts:
        - { name: data, mountPath: /data }
        - { name: scratch, mountPath: /scratch }
    # Provides `tar` for `kubectl cp -c shell`, and `mv`.
    - name: shell
      image: docker.io/library/busybox:1.37
      command: [sleep, infinity]
      securityContext: { runAsUser: 65532, runAsGroup: 65532 }
      volumeMounts:
        - { name: data, mountPath: /data }
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: stratalog-data
    - name: scratch
      emptyDir: {}
