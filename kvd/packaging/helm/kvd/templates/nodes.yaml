{{- if eq .Values.insecure (ne .Values.tlsSecret "") }}
{{- fail "set either tlsSecret, or insecure=true to run without TLS" }}
{{- end }}
{{- if and .Values.insecure .Values.accessSecret }}
{{- fail "accessSecret requires tlsSecret, because tokens must not cross the network in plaintext" }}
{{- end }}
{{- if and .Values.tlsSecret (eq (empty .Values.accessSecret) (empty .Values.allowAnonymous)) }}
{{- fail "set either accessSecret, or allowAnonymous=true to give every client that can reach a pod full access" }}
{{- end }}
{{- range keys .Values.env }}
{{- if regexMatch "^KVD_(ACCESS|ADVERTISE|ALLOW_ANONYMOUS|DATA_DIR|INSECURE|(METRICS_|REDIS_)?LISTEN|TLS_(CA|CERT|KEY))$" . }}
{{- fail (print "env cannot set " . ", because the chart manages that setting") }}
{{- end }}
{{- end }}
{{- $scheme := ternary "HTTP" "HTTPS" .Values.insecure -}}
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
  replicas: {{ .Values.replicas }}
  # A node needs a peer to become ready, so starting the pods one by one would never finish.
  podManagementPolicy: Parallel
  updateStrategy: { type: {{ .Values.updateStrategy }} }
  selector: { matchLabels: { app: kvd } }
  template:
    metadata: { labels: { app: kvd } }
    spec:
      terminationGracePeriodSeconds: 60
      {{- include "kvd.pod" . | nindent 6 }}
      {{- if .Values.onePodPerMachine }}
      # Two replicas on one machine would fail together. Remove this rule to try kvd on one machine.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app: kvd } }
      {{- end }}
      {{- if .Values.zones }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: { matchLabels: { app: kvd } }
      {{- end }}
      containers:
        - name: kvd
          {{- include "kvd.container" . | nindent 10 }}
          env:
            {{- include "kvd.clientEnv" (list .Values "admin") | nindent 12 }}
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            # Client libraries connect to this name, so it must resolve in every namespace.
            - { name: KVD_ADVERTISE, value: "$(POD).kvd.$(NAMESPACE).svc:7400" }
            - { name: KVCTL_ENDPOINTS, value: "$(KVD_ADVERTISE)" }
            - { name: KVD_REDIS_LISTEN, value: "[::]:6379" }
            {{- if .Values.insecure }}
            - { name: KVD_INSECURE, value: "true" }
            {{- else }}
            - { name: KVD_TLS_CA, value: /etc/kvd/ca.crt }
            - { name: KVD_TLS_CERT, value: /etc/kvd/tls.crt }
            - { name: KVD_TLS_KEY, value: /etc/kvd/tls.key }
            {{- end }}
            {{- if .Values.accessSecret }}
            - { name: KVD_ACCESS, value: /etc/kvd/access.toml }
            {{- else if .Values.allowAnonymous }}
            - { name: KVD_ALLOW_ANONYMOUS, value: "true" }
            {{- end }}
            {{- if .Values.monitoring.enabled }}
            - { name: KVD_METRICS_LISTEN, value: "[::]:7401" }
            {{- end }}
            {{- range $name, $value := .Values.env }}
            - { name: {{ quote $name }}, value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }} }
            {{- end }}
          ports:
            - { name: kvd, containerPort: 7400 }
            - { name: redis, containerPort: 6379 }
            {{- if .Values.monitoring.enabled }}
            - { name: metrics, containerPort: 7401 }
            {{- end }}
          readinessProbe:
            httpGet: { path: /readyz, port: kvd, scheme: {{ $scheme }} }
            periodSeconds: 2
            {{- if eq .Values.updateStrategy "RollingUpdate" }}
            # Gives a restarted node 30 seconds to receive its hints before a rollout stops the next one.
            # Kubernetes 1.33 and earlier ignore minReadySeconds if podManagementPolicy is Parallel.
            successThreshold: 16
            {{- end }}
          livenessProbe: { httpGet: { path: /healthz, port: kvd, scheme: {{ $scheme }} }, failureThreshold: 6 }
          # Recovery after a crash may have to read a large database file in full.
          startupProbe: { httpGet: { path: /healthz, port: kvd, scheme: {{ $scheme }} }, failureThreshold: 360 }
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tmp, mountPath: /tmp }
            {{- if .Values.tlsSecret }}
            - { name: secrets, mountPath: /etc/kvd }
            {{- end }}
      volumes:
        - { name: tmp, emptyDir: {} }
        {{- if .Values.tlsSecret }}
        {{- include "kvd.secrets" (dict "values" .Values "tls" (list "ca.crt" "tls.crt" "tls.key") "access" (list "access.toml" "admin.token")) | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: {{ .Values.storage.size }} } }
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
