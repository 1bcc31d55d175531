# Prometheus alert rules for nodes that are scraped as job "kvnode". docs/how-to/monitor.md has their runbooks.
groups:
  - name: kvnode
    rules:
      - alert: KvnodeDown
        expr: up{job="kvnode"} == 0 or kvnode_peer_up == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} {{ with $labels.peer }}cannot reach {{ . }}{{ else }}cannot be scraped{{ end }}"
          description: Run `kvnode status`. Start the node or fix the network; if its disk is lost, use `kvnode replace`.
          runbook: docs/how-to/monitor.md#kvnodedown
      - alert: KvnodeNoQuorum
        expr: kvnode_partitions_without_quorum > 0 or max by (job) (up{job="kvnode"}) == 0 or absent(up{job="kvnode"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Default writes and strong operations are failing on {{ or $labels.instance \"every node\" }}"
          description: Restart the nodes that `kvnode status` reports as down, with their existing data directories.
          runbook: docs/how-to/monitor.md#kvnodenoquorum
      - alert: KvnodeDegraded
        # A stalled node cannot be scraped, so its peers' view counts too.
        expr: kvnode_degraded{cause!="no-quorum"} == 1 or kvnode_peer_degraded == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} {{ with $labels.peer }}avoids the slow node {{ . }}{{ else }}is degraded: {{ $labels.cause }}{{ end }}"
          description: Run `kvnode status`, and check the disk, CPU limits or network of the node that it names.
          runbook: docs/how-to/monitor.md#kvnodedegraded
      - alert: KvnodeRequestsFailing
        expr: >
          sum by (job, instance) (rate(kvnode_requests_total{outcome!~"ok|conflict"}[5m]))
          / sum by (job, instance) (rate(kvnode_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} are failing"
          description: Check kvnode_refusals_total by reason.
          runbook: docs/how-to/monitor.md#kvnoderequestsfailing
      - alert: KvnodeSlow
        expr: >
          histogram_quantile(0.99,
          sum by (job, instance, le) (rate(kvnode_request_duration_seconds_bucket{kind!="scan"}[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 latency of {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: Run `kvnode top --since 15m` to see who causes load. Compare queue, sync and round-trip times.
          runbook: docs/how-to/monitor.md#kvnodeslow
      - alert: KvnodeDiskFilling
        expr: >
          kvnode_disk_free_bytes < 2 * kvnode_disk_reserve_bytes
          or predict_linear(kvnode_disk_free_bytes[1h], 4 * 3600) < kvnode_disk_reserve_bytes
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full, or will be full within four hours"
          description: Delete keys, enlarge the disk, or add a node with `kvnode join`.
          runbook: docs/how-to/monitor.md#kvnodediskfilling
      - alert: KvnodeStoreNearBudget
        # A store that evicts is meant to stay at its budget, so it counts only if eviction falls behind.
        expr: >
          max by (job, store) (kvnode_store_budget_used_ratio{when_full="refuse"}) > 0.9
          or max by (job, store) (kvnode_store_budget_used_ratio{when_full="evict"}) > 1.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Store {{ $labels.store }} uses {{ $value | humanizePercentage }} of its budget"
          description: Run `kvnode usage --store NAME` to see its largest keys. Delete keys, or raise its bytes_max.
          runbook: docs/how-to/monitor.md#kvnodestorenearbudget
      - alert: KvnodeHealingStuck
        expr: kvnode_hints > 0 or kvnode_tombstones_blocked > 0 or kvnode_purge_late_seconds > 600 or kvnode_ring_changing == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has waited an hour to deliver hints, purge tombstones or complete a membership change"
          description: "`kvnode status --wide` and `kvnode ring` show which node it is waiting for."
          runbook: docs/how-to/monitor.md#kvnodehealingstuck
      - alert: KvnodeClockSkew
        expr: abs(kvnode_clock_offset_seconds) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the cluster median by {{ $value | humanizeDuration }}"
          description: Fix time synchronization on that host.
          runbook: docs/how-to/monitor.md#kvnodeclockskew
      - alert: KvnodeCertificateExpiring
        expr: (kvnode_certificate_expiry_timestamp_seconds - time()) / 86400 < 14
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A certificate in use at {{ $labels.instance }} expires in {{ $value | humanize }} days"
          description: Run `kvnode certs` on the machine that has the CA's key, and distribute the new files.
          runbook: docs/how-to/monitor.md#kvnodecertificateexpiring
      - alert: KvnodeBackupStale
        # A node that was down has missed a backup, so the latest time of any node counts. 0 means none so far.
        expr: time() - (max by (job) (kvnode_last_backup_timestamp_seconds) != 0) > 26 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The last complete backup is {{ $value | humanizeDuration }} old"
          description: Check the log of the job that runs `kvnode backup`, and run it again.
          runbook: docs/how-to/monitor.md#kvnodebackupstale
      - alert: KvnodeContinuousBackupStale
        expr: time() - (max by (job) (kvnode_last_point_timestamp_seconds) != 0) > 5 * 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The newest point of the continuous backup is {{ $value | humanizeDuration }} old"
          description: Check the log of `kvnode backup --follow`, and start it again if it has stopped.
          runbook: docs/how-to/monitor.md#kvnodecontinuousbackupstale
