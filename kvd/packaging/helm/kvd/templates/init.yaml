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

{{- /* An upgrade must not create an empty cluster in place of one that has lost its volumes. */}}
{{- $isNew := .Release.IsInstall }}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items }}
{{- if and (hasPrefix "kvd-init-" .metadata.name) (ne .status.phase "Succeeded") }}
{{- $isNew = true }}
{{- end }}
{{- end }}
{{- if and $isNew (not .Values.zones) -}}
# Creates the cluster on the first run, and exits without changes if it already exists. This is a Pod
# because the image of a Job cannot be changed. Its name includes a hash, because its other fields are immutable.
apiVersion: v1
kind: Pod
metadata:
  name: kvd-init-{{ include "kvd.init" . | sha256sum | trunc 8 }}
  labels: { app: kvd-init }
spec:
  {{- include "kvd.init" . | nindent 2 }}
{{- end }}
