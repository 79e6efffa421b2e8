# A three-node ratoon cluster. README.md explains how to create the Secret `ratoon-bootstrap`,
# and what has been tested.

# The headless Service gives each pod a stable DNS name.
apiVersion: v1
kind: Service
metadata:
  name: ratoon-nodes
  labels: {app.kubernetes.io/name: ratoon}
spec:
  clusterIP: None
  # Pods must discover each other before they can become ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: ratoon}
  ports:
    - {name: raft, port: 7400, protocol: UDP}
    - {name: bulk, port: 7401, protocol: UDP}
    - {name: api, port: 7402}
    - {name: http, port: 7403}
---
# The client Service routes only to ready pods.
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
# Denies all other ingress. It has no effect unless the network plugin enforces policies.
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
    # Clients and joining nodes.
    - from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels: {ratoon-client: "true"}
      ports:
        - {port: 7402}
    # Metrics without names need no access token. Kubelet probes bypass every policy.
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
  # Keep RATOON_BOOTSTRAP_PEERS in sync with this.
  replicas: 3
  serviceName: ratoon-nodes
  # OrderedReady would deadlock: the first pod waits for the others, and they wait for it.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels: {app.kubernetes.io/name: ratoon}
  template:
    metadata:
      labels: {app.kubernetes.io/name: ratoon}
    spec:
      # Service links would inject variables such as RATOON_PORT, which look like settings.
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
        # One pod per machine. Delete this to try it on a single machine.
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
          image: ratoon:0.5.0
          args: [start]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # The pod's DNS search path appends the Kubernetes cluster domain.
            - {name: DOMAIN, value: "ratoon-nodes.$(NAMESPACE).svc"}
            - {name: RATOON_ADVERTISE_RAFT, value: "$(POD).$(DOMAIN):7400"}
            - {name: RATOON_ADVERTISE_BULK, value: "$(POD).$(DOMAIN):7401"}
            - {name: RATOON_ADVERTISE_API, value: "$(POD).$(DOMAIN):7402"}
            # Only listed pods can join. If all are empty, they bootstrap a new cluster.
            - name: RATOON_BOOTSTRAP_PEERS
              value: "ratoon-0.$(DOMAIN):7402,ratoon-1.$(DOMAIN):7402,ratoon-2.$(DOMAIN):7402"
            - {name: RATOON_BOOTSTRAP_SECRET_FILE, value: /run/secrets/ratoon/secret}
            # For the readiness probe and for Prometheus.
            - {name: RATOON_LISTEN_HTTP, value: "0.0.0.0:7403"}
            - {name: RATOON_MEMORY_BYTES_MAX, value: 1GiB}
          resources:
            # 25% more than RATOON_MEMORY_BYTES_MAX. A CPU limit would delay heartbeats.
            requests: {cpu: 500m, memory: 1280Mi}
            limits: {memory: 1280Mi}
          ports:
            - {name: raft, containerPort: 7400, protocol: UDP}
            - {name: bulk, containerPort: 7401, protocol: UDP}
            - {name: api, containerPort: 7402}
            - {name: http, containerPort: 7403}
          # A liveness or startup probe would kill a pod that is waiting for its peers: the wait is
          # unbounded, and the pod serves no HTTP until it has joined.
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
