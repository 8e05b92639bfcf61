{{- if .Values.backup.secret -}}
apiVersion: batch/v1
kind: CronJob
metadata: { name: kvd-backup }
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        spec:
          restartPolicy: Never
          {{- include "kvd.pod" . | nindent 10 }}
          {{- with .Values.backup.serviceAccountName }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          containers:
            - name: kvctl
              {{- include "kvd.container" . | nindent 14 }}
              env:
                {{- include "kvd.clientEnv" (list .Values "backup") | nindent 16 }}
                - { name: KVCTL_ENDPOINTS, value: "kvd-clients.$(NAMESPACE).svc:7400" }
              # The secret sets BACKUP_LOCATION, such as s3://BUCKET/kvd, and the AWS variables.
              envFrom: [{ secretRef: { name: {{ quote .Values.backup.secret }} } }]
              command: ["sh", "-c"]
              args:
                - >-
                  case "$(realpath -m "$BACKUP_LOCATION")/" in /tmp/* | /data/*)
                  echo "cannot back up to $BACKUP_LOCATION, which is deleted with the pod; use s3://BUCKET/PREFIX" >&2;
                  exit 2;; esac;
                  kvctl backup create "$BACKUP_LOCATION" &&
                  kvctl backup prune "$BACKUP_LOCATION" --keep-daily {{ .Values.backup.keepDaily }} --yes
              volumeMounts:
                - { name: tmp, mountPath: /tmp }
                {{- if .Values.tlsSecret }}
                - { name: secrets, mountPath: /etc/kvd }
                {{- end }}
          volumes:
            - { name: tmp, emptyDir: {} }
            {{- if .Values.tlsSecret }}
            {{- include "kvd.secrets" (dict "values" .Values "tls" (list "ca.crt") "access" (list "backup.token")) | nindent 12 }}
            {{- end }}
{{- end }}
