{{/* The settings that all pods share. They meet the restricted Pod Security Standard. */}}
{{- define "kvd.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsUser: 7400
  runAsNonRoot: true
  fsGroup: 7400
  seccompProfile: { type: RuntimeDefault }
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- with index $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "kvd.container" -}}
image: {{ .Values.image | default (print "kvd:" .Chart.AppVersion) }}
imagePullPolicy: IfNotPresent
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* The environment of kvctl. The argument is a list: the chart values and a token name. */}}
{{- define "kvd.clientEnv" -}}
- { name: NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
{{- if (first .).tlsSecret }}
- { name: KVCTL_TLS_CA, value: /etc/kvd/ca.crt }
{{- end }}
{{- if (first .).accessSecret }}
- { name: KVCTL_TOKEN_FILE, value: /etc/kvd/{{ last . }}.token }
{{- end }}
{{- end }}

{{/* The volume for /etc/kvd. Each pod receives only the keys that it lists in tls and access. */}}
{{- define "kvd.secrets" -}}
- name: secrets
  projected:
    defaultMode: 0440
    sources:
      {{- range $source := list (list .values.tlsSecret .tls) (list .values.accessSecret .access) }}
      {{- with first $source }}
      - secret:
          name: {{ quote . }}
          items:
            {{- range last $source }}
            - { key: {{ . }}, path: {{ . }} }
            {{- end }}
      {{- end }}
      {{- end }}
{{- end }}
