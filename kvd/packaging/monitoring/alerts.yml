# Prometheus alerting rules. They assume a scrape job named kvd. Clusters are told apart by their job and
# namespace labels.
groups:
  - name: kvd
    rules:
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
      - alert: KvdNodeOut
        expr: max by (job, namespace) (kvd_nodes_out) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A node is marked out, and blocks tombstone collection until it returns or is removed"
          description: "kvctl status"
      - alert: KvdRereplicationBlocked
        expr: max by (job, namespace) (kvd_rereplication_blocked) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A guard prevents automatic re-replication"
          description: "kvctl status"
      - alert: KvdNodeEmpty
        expr: kvd_needs_replacement == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} runs at a member's address with an empty data directory"
          description: "Start the member with its original volume. If that has been lost, run: kvctl nodes replace NODE --dead --with NODE=HOST:PORT"
      - alert: KvdDuplicateNode
        expr: max by (job, namespace) (kvd_duplicate_nodes) > 0
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: "A process at another address claims the identity of a member"
          description: "kvctl events"
      - alert: KvdQuarantinedValues
        expr: kvd_quarantine_bytes > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has quarantined values that may have been deleted"
          description: "Review the files in DATA_DIR/quarantine, load any values that you need, and delete the files."
      - alert: KvdNodeNotReady
        expr: kvd_ready == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running but not ready"
          description: "GET /readyz on the node returns the reason."
      - alert: KvdRequestsCannotBeServed
        expr: max by (job, namespace) (kvd_cluster_level) >= 3
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Requests are failing because some partitions have too few live replicas"
          description: "kvctl status"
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
      - alert: KvdDiskFillsUp
        expr: kvd_disk_free_bytes / kvd_disk_bytes < 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanizePercentage }} of its disk space free"
      - alert: KvdDiskFull
        expr: kvd_disk_full == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is rejecting puts because its disk is full"
      - alert: KvdBehind
        expr: kvd_lag_seconds > 900
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has a replication lag of {{ $value | humanizeDuration }}"
          description: "Run kvctl status and kvctl hints list to find the cause."
      - alert: KvdRegionUnreachable
        expr: min by (job, namespace, region) (kvd_region_nodes_up) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Some nodes cannot reach region {{ $labels.region }}"
          description: "kvctl regions list"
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
      - alert: KvdNodeSick
        expr: kvd_sick == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is sick: {{ $labels.cause }}"
          description: "kvctl status"
      - alert: KvdClockSkew
        expr: abs(kvd_clock_offset_seconds) > 0
        labels: { severity: warning }
        annotations:
          summary: "The system clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
          description: "kvctl status"
      - alert: KvdDamagedRecords
        expr: increase(kvd_damaged_records_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has detected corrupt records; check its disk"
          description: "kvctl scrub status"
      - alert: KvdKeysLost
        expr: max by (job, namespace) (kvd_lost_keys) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "At least {{ $value }} keys are lost on every replica; restore, overwrite or delete them"
          description: "kvctl lost-keys"
      - alert: KvdMovesStuck
        expr: kvd_moves_stuck == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Rebalancing is stalled on {{ $labels.instance }}"
          description: "kvctl ops list"
      - alert: KvdCertificateEnds
        # A short-lived certificate is overdue only in the last quarter of its lifetime.
        expr: >-
          kvd_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          unless kvd_certificate_expiry_timestamp_seconds - time() > kvd_certificate_lifetime_seconds / 4
        labels: { severity: warning }
        annotations:
          summary: "The TLS certificate chain of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "kvctl certs list"
      - alert: KvdTrustDiffers
        expr: max by (job, namespace, file) (kvd_trust_differing_nodes) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Nodes have loaded different {{ $labels.file }} files, so a revoked credential may still work"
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
