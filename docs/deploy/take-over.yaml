# Recovers from quorum loss by making the surviving node the only voter.
# Read README.md first: a takeover can lose acknowledged writes.
apiVersion: v1
kind: Pod
metadata:
  name: ratoon-take-over
spec:
  restartPolicy: Never
  enableServiceLinks: false
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: ratoon
      image: ratoon:0.5.0
      args: [cluster, recover, --take-over]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /var/lib/ratoon}
  volumes:
    - name: data
      # The survivor's volume.
      persistentVolumeClaim: {claimName: data-ratoon-2}
