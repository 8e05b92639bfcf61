# docs/operations/kubernetes.md describes how to use this chart. The object names are fixed, so install
# each cluster in its own namespace.

# The image that you built and pushed. By default, kvd:VERSION without a registry.
image: ""
# For example, [{ name: registry }].
imagePullSecrets: []

# The cluster name. It is used only when the chart creates the cluster.
clusterName: prod
# The number of pods. Start with at least 3, or the default keyspace gets fewer than three replicas.
# Changing this value does not add or remove cluster members: use kvctl for that.
replicas: 3
# With RollingUpdate, a pod becomes ready 30 seconds after its kvd node is ready, which paces a rollout.
# With OnDelete, pods are updated only when they are deleted. `kvctl nodes restart` requires OnDelete.
updateStrategy: RollingUpdate

# A secret with tls.crt, tls.key and ca.crt. It is required unless insecure is true.
tlsSecret: ""
# Run without TLS. Any client that can reach a pod has full access.
insecure: false
# A secret with access.toml and admin.token, and with backup.token if backups are enabled. With TLS,
# it is required unless allowAnonymous is true.
accessSecret: ""
# Run with TLS but without access control. Any client that can reach a pod has full access.
allowAnonymous: false

# Spread the pods evenly across zones. You then create the cluster with kvctl, because a pod's zone is
# not known until it has been scheduled.
zones: false
# Schedule at most one pod on each Kubernetes node. Disable this to try kvd on a single machine.
onePodPerMachine: true
nodeSelector: {}
tolerations: []

# The volume of each pod. These values cannot be changed after installation.
storage:
  size: 20Gi
  className: ""
resources:
  limits: { memory: 1Gi }
  requests: { memory: 1Gi, cpu: 500m }
# Additional environment variables for the nodes, such as KVD_CACHE_MIB: 512. The chart manages the
# addresses, the data directory, the certificates and the access file.
env: {}

backup:
  # A secret that sets BACKUP_LOCATION, such as s3://BUCKET/kvd, and the AWS variables. Setting it
  # enables backups.
  secret: ""
  schedule: "0 3 * * *"
  keepDaily: 7
  # A service account with an IAM role, as an alternative to access keys in the secret.
  serviceAccountName: ""

monitoring:
  # Serve metrics on port 7401, without TLS or access control, and create a PodMonitor and a
  # PrometheusRule. This requires the Prometheus Operator.
  enabled: false
  # Labels that Prometheus uses to select the PodMonitor and the PrometheusRule.
  labels: {}

# Additional pods for the output of `helm template`. Do not set these for `helm install` or `helm upgrade`.
render:
  # A pod that creates the cluster. Include it only in the first deployment, because it would also create
  # an empty cluster after the loss of all volumes.
  initPod: false
  # An idle pod with the admin token and backup.serviceAccountName, in which to run a restore.
  restorePod: false
