{{- if (.Values.render).restorePod -}}
# An idle pod in which to run a restore. It has both the admin token and the service account of the backups.
apiVersion: v1
kind: Pod
metadata: { name: kvd-restore }
spec:
  # As process 1, sleep ignores SIGTERM.
  terminationGracePeriodSeconds: 1
  {{- include "kvd.pod" . | nindent 2 }}
  {{- with .Values.backup.serviceAccountName }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  containers:
    - name: kvctl
      {{- include "kvd.container" . | nindent 6 }}
      env:
        {{- include "kvd.clientEnv" (list .Values "admin") | nindent 8 }}
        - { name: KVCTL_ENDPOINTS, value: "kvd-clients.$(NAMESPACE).svc:7400" }
      command: [sleep, infinity]
      volumeMounts:
        - { name: tmp, mountPath: /tmp }
        {{- if .Values.tlsSecret }}
        - { name: secrets, mountPath: /etc/kvd }
        {{- end }}
  volumes:
    - { name: tmp, emptyDir: {} }
    {{- if .Values.tlsSecret }}
    {{- include "kvd.secrets" (dict "values" .Values "tls" (list "ca.crt") "access" (list "admin.token")) | nindent 4 }}
    {{- end }}
{{- end }}
