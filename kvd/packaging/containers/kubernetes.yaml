# Runs three nodes, each with its own volume: kubectl apply -f kvd/packaging/containers/kubernetes.yaml
# Push the image to your registry first, and add the name of the registry to both image references.
# TLS is disabled, so any client that can reach port 7400 or 6379 of a pod has full access.
apiVersion: v1
kind: Service
metadata: { name: kvd }
spec:
  clusterIP: None
  # Nodes must be able to resolve each other before they are ready.
  publishNotReadyAddresses: true
  selector: { app: kvd }
  ports: [{ name: kvd, port: 7400 }]
---
# The service for applications. It includes only nodes that are ready for client requests.
apiVersion: v1
kind: Service
metadata: { name: kvd-clients }
spec:
  selector: { app: kvd }
  ports: [{ name: kvd, port: 7400 }, { name: redis, port: 6379 }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: kvd }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: kvd } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: kvd }
spec:
  serviceName: kvd
  replicas: 3
  # A node needs a peer to become ready, so starting the pods one by one would never finish.
  podManagementPolicy: Parallel
  # Gives a restarted node time to receive its hints before a rollout stops the next one.
  minReadySeconds: 30
  selector: { matchLabels: { app: kvd } }
  template:
    metadata: { labels: { app: kvd } }
    spec:
      terminationGracePeriodSeconds: 60
      securityContext: { runAsUser: 7400, runAsNonRoot: true, fsGroup: 7400 }
      # Two replicas on one machine would fail together. Remove this rule to try kvd on one machine.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app: kvd } }
      containers:
        - name: kvd
          image: kvd:0.10.0
          imagePullPolicy: IfNotPresent
          env:
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            # Client libraries connect to this name, so it must resolve in every namespace.
            - { name: KVD_ADVERTISE, value: "$(POD).kvd.$(NAMESPACE).svc:7400" }
            - { name: KVD_REDIS_LISTEN, value: "0.0.0.0:6379" }
            - { name: KVD_INSECURE, value: "true" }
          ports: [{ name: kvd, containerPort: 7400 }, { name: redis, containerPort: 6379 }]
          readinessProbe: { httpGet: { path: /readyz, port: kvd }, periodSeconds: 2 }
          livenessProbe: { httpGet: { path: /healthz, port: kvd }, failureThreshold: 6 }
          # Recovery after a crash may have to read a large database file in full.
          startupProbe: { httpGet: { path: /healthz, port: kvd }, failureThreshold: 360 }
          resources: { limits: { memory: 1Gi }, requests: { memory: 1Gi, cpu: 500m } }
          volumeMounts: [{ name: data, mountPath: /data }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 20Gi } }
---
# Creates the cluster on the first run, and exits without changes if it already exists.
apiVersion: batch/v1
kind: Job
metadata: { name: kvd-init }
spec:
  # A job's template is immutable, so a finished job would block applying a new image tag.
  ttlSecondsAfterFinished: 600
  template:
    spec:
      restartPolicy: OnFailure
      containers:
        - name: kvctl
          image: kvd:0.10.0
          imagePullPolicy: IfNotPresent
          env:
            - { name: NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: KVCTL_ENDPOINTS, value: "kvd-0.kvd:7400" }
          command: ["sh", "-c"]
          args:
            - >-
              kvctl status || kvctl cluster init --name prod --yes
              kvd-0=kvd-0.kvd.$(NAMESPACE).svc:7400
              kvd-1=kvd-1.kvd.$(NAMESPACE).svc:7400
              kvd-2=kvd-2.kvd.$(NAMESPACE).svc:7400
