# Backs up the cluster in kubernetes.yaml to S3 every day. The secret kvd-backup must set
# BACKUP_LOCATION, such as s3://BUCKET/kvd, and the AWS variables.
apiVersion: batch/v1
kind: CronJob
metadata: { name: kvd-backup }
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        spec:
          restartPolicy: Never
          containers:
            - name: kvctl
              image: kvd:0.10.0
              imagePullPolicy: IfNotPresent
              env: [{ name: KVCTL_ENDPOINTS, value: "kvd-clients:7400" }]
              envFrom: [{ secretRef: { name: kvd-backup } }]
              command: ["sh", "-c"]
              args:
                - >-
                  kvctl backup create "$BACKUP_LOCATION" &&
                  kvctl backup prune "$BACKUP_LOCATION" --keep-daily 7 --yes
