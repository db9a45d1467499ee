# The runbook in docs/operations/alerts.md has a section for each alert.
groups:
  - name: conduct
    rules:
      - alert: NoQuorum
        expr: >-
          conduct_quarantined == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} has no quorum and accepts no changes."
      - alert: NodeDown
        expr: >-
          max by (member) (conduct_member_down) == 1
          or max by (member) (label_replace(up{job="conduct"}, "member", "$1", "node", "(.*)")) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.member }} is down."
      - alert: DiskFailing
        expr: max by (member) (conduct_member_disk_failing) == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.member }} is full, failing or unresponsive."
      - alert: SinglePointOfFailure
        expr: >-
          max by (member, risk) (conduct_member_loss_risk) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The cluster is not prepared for the loss of {{ $labels.member }}: {{ $labels.risk }}. See: conduct status"
      - alert: CrashLoop
        expr: >-
          max by (service) (conduct_service_crash_loop) == 1
          or max by (service) (increase(conduct_service_restarts_total[10m]) >= 3 * (conduct_service_desired_instances > 0))
        labels: {severity: critical}
        annotations:
          summary: "Instances of {{ $labels.service }} keep failing."
      - alert: InstancesMissing
        expr: >-
          max by (service) (conduct_service_missing_instances) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} is missing {{ $value }} of its instances."
      - alert: VolumeFull
        expr: >-
          max by (volume) (conduct_volume_full) == 1
          or max by (volume) (max_over_time(predict_linear(conduct_volume_free_bytes[1h], 24 * 3600)[30m:5m]) < 0 and conduct_volume_free_bytes offset 40m)
        labels: {severity: warning}
        annotations:
          summary: "Volume {{ $labels.volume }} is nearly full, or will be within 24 h."
      - alert: VolumeMissing
        expr: >-
          max by (volume) (conduct_volume_missing) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Volume {{ $labels.volume }} is missing on its node."
      - alert: VolumeDegraded
        expr: >-
          min by (volume) (conduct_volume_current_copies) < 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Volume {{ $labels.volume }} has only one of two copies in sync."
      - alert: ReplicaMismatch
        expr: >-
          max by (volume) (conduct_volume_replica_mismatch) == 1
        labels: {severity: critical}
        annotations:
          summary: "The primary and replica of volume {{ $labels.volume }} differ."
      - alert: SnapshotPauseExceeded
        expr: >-
          max by (volume) (conduct_snapshot_pause_exceeded) == 1
        labels: {severity: warning}
        annotations:
          summary: "Snapshots of volume {{ $labels.volume }} would pause its services for too long: raise snapshots.pause."
      - alert: ResticMissing
        expr: >-
          max by (volume) (conduct_snapshot_restic_missing) == 1
        labels: {severity: warning}
        annotations:
          summary: "Volume {{ $labels.volume }} gets no snapshots: install restic on its node."
      - alert: SnapshotTooOld
        expr: >-
          max by (volume) (conduct_snapshot_age_seconds > 2 * conduct_snapshot_interval_seconds + 600 or (increase(conduct_snapshot_failures_total[1d]) >= 2 and conduct_snapshot_interval_seconds unless conduct_snapshot_age_seconds))
        labels: {severity: warning}
        annotations:
          summary: "Volume {{ $labels.volume }} has had no snapshot for more than twice its interval."
      - alert: BackupStale
        expr: >-
          max by (item) (conduct_backup_stale) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The off-site backup of {{ $labels.item }} is missing or outdated."
      - alert: BackupDamaged
        expr: >-
          max by (item) (conduct_backup_damaged) == 1
        labels: {severity: critical}
        annotations:
          summary: "A backup of {{ $labels.item }} failed verification."
      - alert: CertificateExpiring
        expr: >-
          conduct_certificate_expiry_seconds - time() < 7 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.node }} expires within 7 days."
      - alert: DomainCertificateExpiring
        expr: >-
          max by (domain) (conduct_domain_certificate_expiring) == 1
        labels: {severity: warning}
        annotations:
          summary: "The certificate for {{ $labels.domain }} has not been renewed. See: conduct domain list"
      - alert: DomainWithoutCertificate
        expr: >-
          max by (domain) (conduct_domain_certificate_missing) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.domain }} has no trusted certificate. See: conduct domain list"
      - alert: HighErrorRate
        expr: >-
          sum by (service) (increase(conduct_ingress_errors_total[5m])) / (sum by (service) (increase(conduct_ingress_requests_total[5m])) >= 20) > 0.05
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.service }} fail."
      - alert: InstanceEjected
        expr: >-
          max by (service, instance_id) (conduct_instance_ejected) == 1
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "The instance {{ $labels.instance_id }} of {{ $labels.service }} is ejected."
      - alert: TunnelBroken
        expr: >-
          conduct_tunnel_broken == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Containers on {{ $labels.node }} cannot reach {{ $labels.member }} directly. Open UDP port {{ $labels.port }} between the nodes."
      - alert: TunnelMissing
        expr: >-
          conduct_tunnel_missing == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} has no tunnel to the containers of other nodes. See its log for the reason."
      - alert: LogTargetDown
        expr: >-
          conduct_log_target_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot deliver to the log target {{ $labels.target }}."
      - alert: LogLinesDropped
        expr: >-
          increase(conduct_log_target_dropped_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has dropped lines for the log target {{ $labels.target }}."
      - alert: TaskPanicked
        expr: >-
          increase(conduct_task_panics_total[1h]) > 0
          or (conduct_task_panics_total > 0 unless conduct_task_panics_total offset 1h)
        labels: {severity: warning}
        annotations:
          summary: "The task {{ $labels.task }} of {{ $labels.node }} has panicked."
      - alert: DaemonLogDropped
        expr: >-
          increase(conduct_daemon_log_dropped_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has dropped daemon log lines."
