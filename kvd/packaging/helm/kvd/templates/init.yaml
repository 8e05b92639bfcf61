{{- define "kvd.init" -}}
restartPolicy: OnFailure
{{ include "kvd.pod" . }}
containers:
  - name: kvctl
    {{- include "kvd.container" . | nindent 4 }}
    env:
      {{- include "kvd.clientEnv" (list .Values "admin") | nindent 6 }}
      - { name: KVCTL_ENDPOINTS, value: "kvd-0.kvd.$(NAMESPACE).svc:7400" }
    command: ["sh", "-c"]
    args:
      - >-
        kvctl status || kvctl cluster init --name {{ .Values.clusterName }} --yes
        {{- range until (int .Values.replicas) }}
        kvd-{{ . }}=kvd-{{ . }}.kvd.$(NAMESPACE).svc:7400
        {{- end }}
{{- if .Values.tlsSecret }}
    volumeMounts: [{ name: secrets, mountPath: /etc/kvd }]
volumes:
  {{- include "kvd.secrets" (dict "values" .Values "tls" (list "ca.crt") "access" (list "admin.token")) | nindent 2 }}
{{- end }}
{{- end }}

{{- if not .Values.zones -}}
# Creates the cluster on the first run, and exits without changes if it already exists. This is a Pod
# because the image of a Job cannot be changed. Its name changes with its other, immutable fields.
apiVersion: v1
kind: Pod
metadata:
  name: kvd-init-{{ include "kvd.init" . | sha256sum | trunc 8 }}
  labels: { app: kvd-init }
spec:
  {{- include "kvd.init" . | nindent 2 }}
{{- end }}
