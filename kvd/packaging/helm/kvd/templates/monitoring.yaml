{{- if .Values.monitoring.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: { name: kvd, labels: {{ toJson .Values.monitoring.labels }} }
spec:
  selector: { matchLabels: { app: kvd } }
  # The alerting rules expect a job named kvd.
  jobLabel: app
  podMetricsEndpoints: [{ port: metrics }]
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: { name: kvd, labels: {{ toJson .Values.monitoring.labels }} }
spec:
  {{- .Files.Get "alerts.yml" | nindent 2 }}
{{- end }}
