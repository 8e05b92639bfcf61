# Prometheus alerting rules. They assume a scrape job named kvd. Clusters are told apart by their job and
# namespace labels.
groups:
  - name: kvd
    rules:
      # The next three rules cover the conditions in docs/reference/conditions.md. They are not evaluated per
      # instance, because a node in a crash loop is scraped only intermittently.
      - alert: KvdConditionCritical
        expr: max by (job, namespace, code) (kvd_condition{urgency="critical"})
        for: 1m
        labels: { severity: critical }
        annotations: &condition
          summary: >-
            {{ $labels.code }} is active
            {{- range $index, $node := query (printf "topk(5, kvd_condition{job='%s',namespace='%s',code='%s',local='true'})" $labels.job $labels.namespace $labels.code) | sortByLabel "instance" }}
            {{- if $index }},{{ else }} on{{ end }} {{ $node.Labels.instance }}{{ end }}
          description: "Run kvctl status for the details, and kvctl help {{ $labels.code }} for the remedy."
      - alert: KvdConditionWarning
        expr: max by (job, namespace, code) (kvd_condition{urgency="warning"})
        for: 30s
        labels: { severity: warning }
        annotations: *condition
      - alert: KvdConditionLasting
        expr: max by (job, namespace, code) (kvd_condition{urgency="lasting"})
        for: 10m
        labels: { severity: warning }
        annotations: *condition
      - alert: KvdNodeDown
        expr: up{job="kvd"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is down or cannot be scraped"
          description: "kvctl status"
      - alert: KvdNodeUnreachable
        # A node that Prometheus no longer discovers, such as a pending pod, has no `up` series.
        expr: avg by (job, namespace, peer) (kvd_peer_up) < 0.5
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Most nodes report that {{ $labels.peer }} is down"
          description: "kvctl status"
      - alert: KvdNodeNotReady
        expr: kvd_ready == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running but not ready"
          description: "GET /readyz on the node returns the reason."
      - alert: KvdRequestsFail
        expr: >-
          sum by (job, namespace) (rate(kvd_requests_total{code=~"QUORUM_UNMET|STORAGE_FAILED|INTERNAL|OVERLOADED"}[5m]))
          / sum by (job, namespace) (rate(kvd_requests_total[5m])) > 0.01
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of client requests are failing"
      - alert: KvdOverloaded
        expr: sum by (job, namespace, instance) (rate(kvd_requests_refused_total[5m])) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is rejecting requests because it is overloaded"
      - alert: KvdSlow
        expr: >-
          histogram_quantile(0.99,
          sum by (job, namespace, kind, le) (rate(kvd_request_duration_seconds_bucket{kind!="scan"}[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "p99 latency of {{ $labels.kind }} requests is {{ $value | humanizeDuration }}"
      - alert: KvdBehind
        expr: kvd_lag_seconds > 900
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has a replication lag of {{ $value | humanizeDuration }}"
          description: "Run kvctl status and kvctl hints list to find the cause."
      - alert: KvdRegionBehind
        expr: max by (job, namespace, region) (kvd_region_lag_seconds) > 300
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Region {{ $labels.region }} has a replication lag of {{ $value | humanizeDuration }}"
          description: "kvctl regions links"
      - alert: KvdLostData
        expr: kvd_has_vote == 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} lost data and has not caught up"
          description: "kvctl repair status"
      - alert: KvdCertificateEnds
        # A short-lived certificate is overdue only in the last quarter of its lifetime.
        expr: >-
          kvd_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          unless kvd_certificate_expiry_timestamp_seconds - time() > kvd_certificate_lifetime_seconds / 4
        labels: { severity: warning }
        annotations:
          summary: "The TLS certificate chain of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "kvctl certs list"
      - alert: KvdBackupOverdue
        expr: time() - max by (job, namespace, keyspace) (kvd_keyspace_backup_timestamp_seconds) > 36 * 3600
        labels: { severity: warning }
        annotations:
          summary: "The last complete backup of keyspace {{ $labels.keyspace }} is {{ $value | humanizeDuration }} old"
          description: "kvctl doctor"
      - alert: KvdBackupOverdue
        # Unlike an offset, `for` does not depend on how long Prometheus retains samples.
        expr: min by (job, namespace, keyspace) (kvd_keyspace_backup_missing) == 1
        for: 36h
        labels: { severity: warning, backup: missing }
        annotations:
          summary: "No complete backup of keyspace {{ $labels.keyspace }} has been recorded"
          description: "kvctl doctor"
