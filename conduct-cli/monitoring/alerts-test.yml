# promtool test rules alerts-test.yml
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'conduct_quarantined{node="a"}', values: '0x49 1x20'}
      - {series: 'conduct_member_down{node="a", member="b"}', values: '_x50 1x20'}
      - {series: 'conduct_member_disk_failing{node="a", member="b"}', values: '_x50 1x20'}
      - {series: 'conduct_member_loss_risk{node="a", member="b", risk="quorum"}', values: '_x45 1x25'}
      - {series: 'conduct_snapshot_pause_exceeded{volume="never"}', values: '0x49 1x20'}
      - {series: 'conduct_snapshot_restic_missing{volume="never"}', values: '0x49 1x20'}
      - {series: 'up{job="conduct", node="c"}', values: '1x49 0x20'}
      - {series: 'conduct_service_crash_loop{service="never-ready"}', values: '0x49 1x20'}
      - {series: 'conduct_service_restarts_total{service="crashes"}', values: '7x49 8+1x20'}
      - {series: 'conduct_service_desired_instances{service="crashes"}', values: '2x70'}
      - {series: 'conduct_service_restarts_total{service="lost-a-node"}', values: '0x54 9x15'}
      - {series: 'conduct_service_desired_instances{service="lost-a-node"}', values: '9x70'}
      - {series: 'conduct_service_missing_instances{service="waits"}', values: '0x49 1x20'}
      - {series: 'conduct_service_missing_instances{service="starts"}', values: '0x57 1x12'}
      - {series: 'conduct_volume_free_bytes{volume="fast"}', values: '1000-1x70'}
      - {series: 'conduct_volume_free_bytes{volume="slow"}', values: '2000-1x70'}
      - {series: 'conduct_volume_current_copies{volume="alone"}', values: '2x49 1x20'}
      - {series: 'conduct_volume_replica_mismatch{volume="damaged"}', values: '0x49 1x20'}
      - {series: 'conduct_volume_missing{volume="lost"}', values: '0x49 1x20'}
      - {series: 'conduct_volume_full{volume="full"}', values: '0x49 1x20'}
      - {series: 'conduct_snapshot_interval_seconds{volume="old"}', values: '1200x70'}
      - {series: 'conduct_snapshot_age_seconds{volume="old"}', values: '0+60x70'}
      - {series: 'conduct_snapshot_interval_seconds{volume="never"}', values: '1200x70'}
      - {series: 'conduct_snapshot_failures_total{volume="never"}', values: '0x49 1+1x20'}
      - {series: 'conduct_certificate_expiry_seconds{node="a"}', values: '607500x70'}
      - {series: 'conduct_ingress_requests_total{service="bad"}', values: '0+100x70'}
      - {series: 'conduct_ingress_errors_total{service="bad"}', values: '0x49 10+10x20'}
      - {series: 'conduct_ingress_requests_total{service="quiet"}', values: '0+1x70'}
      - {series: 'conduct_ingress_errors_total{service="quiet"}', values: '0+1x70'}
      - {series: 'conduct_tunnel_broken{member="b", port="9003"}', values: '_x50 1x20'}
      - {series: 'conduct_tunnel_missing{node="a"}', values: '0x49 1x20'}
      - {series: 'conduct_log_target_up{target="t"}', values: '1x49 0x20'}
      - {series: 'conduct_log_target_dropped_total{target="t"}', values: '0x49 5x20'}
      - {series: 'conduct_task_panics_total{task="other"}', values: '0x70'}
      - {series: 'conduct_task_panics_total{task="audit"}', values: '_x50 1x20'}
      - {series: 'conduct_daemon_log_dropped_total{node="a"}', values: '0x49 5x20'}
      - {series: 'conduct_domain_certificate_expiring{domain="old"}', values: '_x50 1x20'}
      - {series: 'conduct_domain_certificate_missing{domain="never"}', values: '1x70'}
      - {series: 'conduct_domain_certificate_missing{domain="new"}', values: '_x50 1x20'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 35m
        exp_samples: []
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="NoQuorum", node="a"}', value: 1}
          - {labels: '{alertname="NodeDown", member="b"}', value: 1}
          - {labels: '{alertname="NodeDown", member="c"}', value: 1}
          - {labels: '{alertname="DiskFailing", member="b"}', value: 1}
          - {labels: '{alertname="SinglePointOfFailure", member="b", risk="quorum"}', value: 1}
          - {labels: '{alertname="SnapshotPauseExceeded", volume="never"}', value: 1}
          - {labels: '{alertname="ResticMissing", volume="never"}', value: 1}
          - {labels: '{alertname="CrashLoop", service="never-ready"}', value: 1}
          - {labels: '{alertname="CrashLoop", service="crashes"}', value: 1}
          - {labels: '{alertname="InstancesMissing", service="waits"}', value: 1}
          - {labels: '{alertname="VolumeMissing", volume="lost"}', value: 1}
          - {labels: '{alertname="VolumeDegraded", volume="alone"}', value: 1}
          - {labels: '{alertname="ReplicaMismatch", volume="damaged"}', value: 1}
          - {labels: '{alertname="VolumeFull", volume="fast"}', value: 1}
          - {labels: '{alertname="VolumeFull", volume="full"}', value: 1}
          - {labels: '{alertname="SnapshotTooOld", volume="old"}', value: 1}
          - {labels: '{alertname="SnapshotTooOld", volume="never"}', value: 1}
          - {labels: '{alertname="CertificateExpiring", node="a"}', value: 1}
          - {labels: '{alertname="DomainCertificateExpiring", domain="old"}', value: 1}
          - {labels: '{alertname="DomainWithoutCertificate", domain="never"}', value: 1}
          - {labels: '{alertname="HighErrorRate", service="bad"}', value: 1}
          - {labels: '{alertname="TunnelBroken", member="b", port="9003"}', value: 1}
          - {labels: '{alertname="TunnelMissing", node="a"}', value: 1}
          - {labels: '{alertname="LogTargetDown", target="t"}', value: 1}
          - {labels: '{alertname="LogLinesDropped", target="t"}', value: 1}
          - {labels: '{alertname="TaskPanicked", task="audit"}', value: 1}
          - {labels: '{alertname="DaemonLogDropped", node="a"}', value: 1}
