# Three nodes of ratoon. README.md says how to create the Secret `ratoon-bootstrap`, and what has been tested.

# Gives each pod a name that stays when its address changes.
apiVersion: v1
kind: Service
metadata:
  name: ratoon-nodes
  labels: {app.kubernetes.io/name: ratoon}
spec:
  clusterIP: None
  # No pod is ready before it has found the others.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: ratoon}
  ports:
    - {name: raft, port: 7400, protocol: UDP}
    - {name: bulk, port: 7401, protocol: UDP}
    - {name: api, port: 7402}
    - {name: http, port: 7403}
---
# For clients: only the pods that are ready.
apiVersion: v1
kind: Service
metadata:
  name: ratoon
  labels: {app.kubernetes.io/name: ratoon}
spec:
  selector: {app.kubernetes.io/name: ratoon}
  ports:
    - {name: api, port: 7402, targetPort: api}
---
# Closes all other ports. It has no effect unless the network plugin enforces policies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ratoon
  labels: {app.kubernetes.io/name: ratoon}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: ratoon}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: ratoon}
      ports:
        - {port: 7400, protocol: UDP}
        - {port: 7401, protocol: UDP}
    # Clients, and nodes that join.
    - from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels: {ratoon-client: "true"}
      ports:
        - {port: 7402}
    # Metrics need no token. The probes of the kubelet pass every policy.
    - from:
        - namespaceSelector:
            matchLabels: {ratoon-monitoring: "true"}
      ports:
        - {port: 7403}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ratoon
  labels: {app.kubernetes.io/name: ratoon}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: ratoon}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ratoon
  labels: {app.kubernetes.io/name: ratoon}
spec:
  # Change RATOON_BOOTSTRAP_PEERS with it.
  replicas: 3
  serviceName: ratoon-nodes
  # With OrderedReady, the first pod would wait for the others, and they for it.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels: {app.kubernetes.io/name: ratoon}
  template:
    metadata:
      labels: {app.kubernetes.io/name: ratoon}
    spec:
      # The Services would add variables such as RATOON_PORT, which look like settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # Otherwise the kubelet changes the mode of every file at each start.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        # Each pod needs a machine of its own. Delete this for a trial on one machine.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: ratoon}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: ratoon}
      containers:
        - name: ratoon
          image: ratoon:0.3.0
          args: [start]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # The search path of each pod adds the domain of the Kubernetes cluster.
            - {name: DOMAIN, value: "ratoon-nodes.$(NAMESPACE).svc"}
            - {name: RATOON_ADVERTISE_RAFT, value: "$(POD).$(DOMAIN):7400"}
            - {name: RATOON_ADVERTISE_BULK, value: "$(POD).$(DOMAIN):7401"}
            - {name: RATOON_ADVERTISE_API, value: "$(POD).$(DOMAIN):7402"}
            # List every pod: if all listed pods are empty, they found a new cluster.
            - name: RATOON_BOOTSTRAP_PEERS
              value: "ratoon-0.$(DOMAIN):7402,ratoon-1.$(DOMAIN):7402,ratoon-2.$(DOMAIN):7402"
            - {name: RATOON_BOOTSTRAP_SECRET_FILE, value: /run/secrets/ratoon/secret}
            # For the probe and for Prometheus.
            - {name: RATOON_LISTEN_HTTP, value: "0.0.0.0:7403"}
            - {name: RATOON_MEMORY_BYTES_MAX, value: 1GiB}
          resources:
            # A quarter more than RATOON_MEMORY_BYTES_MAX. A CPU limit would delay heartbeats.
            requests: {cpu: 500m, memory: 1280Mi}
            limits: {memory: 1280Mi}
          ports:
            - {name: raft, containerPort: 7400, protocol: UDP}
            - {name: bulk, containerPort: 7401, protocol: UDP}
            - {name: api, containerPort: 7402}
            - {name: http, containerPort: 7403}
          # There is no liveness or startup probe. A pod may wait for its peers for any time, and serves no HTTP
          # until it has joined, so such a probe would kill it.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/ratoon}
            - {name: bootstrap, mountPath: /run/secrets/ratoon, readOnly: true}
      volumes:
        - name: bootstrap
          secret:
            secretName: ratoon-bootstrap
            # 0440: the file belongs to root and to the fsGroup.
            defaultMode: 288
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
