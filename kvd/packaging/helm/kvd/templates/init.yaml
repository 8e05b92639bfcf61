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

{{- /*
The cluster is created only by its first installation, so that an empty cluster never replaces one that has
lost its volumes. Every `helm template` looks like a first installation, but its lookups return nothing.
*/}}
{{- $pods := lookup "v1" "Pod" .Release.Namespace "" }}
{{- $isConnected := not (empty $pods) }}
{{- $isNew := and $isConnected .Release.IsInstall (not (lookup "apps/v1" "StatefulSet" .Release.Namespace "kvd")) }}

{{- /* An upgrade completes an unfinished installation, which left either a Job or a Pod without a Job. */}}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
{{- if and (hasPrefix "kvd-init-" .metadata.name) (not .status.succeeded) }}
{{- $isNew = true }}
{{- end }}
{{- end }}
{{- range $pods.items }}
{{- if and (hasPrefix "kvd-init-" .metadata.name) (not .metadata.ownerReferences) (ne .status.phase "Succeeded") }}
{{- $isNew = true }}
{{- end }}
{{- end }}

{{- $name := print "kvd-init-" (include "kvd.init" . | sha256sum | trunc 8) }}
{{- if (.Values.render).initPod }}
{{- if .Values.zones }}
{{- fail "render.initPod cannot assign zones; with zones=true, create the cluster with kvctl" }}
{{- end -}}
# Creates the cluster on the first run, and exits without changes if it already exists. This is a Pod
# because the image of a Job cannot be changed. Its name includes a hash, because its other fields are immutable.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}
  labels: { app: kvd-init }
spec:
  {{- include "kvd.init" . | nindent 2 }}
{{- else if and $isNew (not .Values.zones) -}}
# Creates the cluster. This is a Job because Helm 3 waits for a Pod to be ready, and a completed Pod never is.
# Its name includes a hash, because its template is immutable.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels: { app: kvd-init }
spec:
  # Attempts fail until every node has started, which can take arbitrarily long.
  backoffLimit: 2147483647
  template:
    metadata: { labels: { app: kvd-init } }
    spec:
      {{- include "kvd.init" . | nindent 6 }}
{{- end }}
