# Run with: promtool test rules deploy/prometheus/alerts_test.yml
rule_files: [alerts.yml]
tests:
  # Each problem fires its alert.
  - interval: 1m
    input_series:
      - {series: 'skep_manager_leader{instance="m1"}', values: 1x20}
      - {series: 'skep_service_replicas_desired{instance="m1",service="web"}', values: 3x20}
      - {series: 'skep_service_replicas_running{instance="m1",service="web"}', values: 2x20}
      - {series: 'skep_service_replicas_completed{instance="m1",service="web"}', values: 0x20}
      - {series: 'skep_service_tasks_waiting_for_data{instance="m1",service="web"}', values: 1x20}
      - {series: 'skep_service_restarts_total{instance="m1",service="web"}', values: 0+1x20}
      - {series: 'skep_service_update_state{instance="m1",service="web",state="paused"}', values: 1x20}
      - {series: 'skep_job_last_run_failed{instance="m1",service="backup"}', values: 1x20}
      - {series: 'skep_manager_node_state{instance="m1",state="down"}', values: 1x20}
      - {series: 'skep_manager_node_trouble{instance="m1"}', values: 1x20}
      - {series: 'skep_manager_node_disk_available_bytes{instance="m1"}', values: 5x20}
      - {series: 'skep_manager_node_disk_size_bytes{instance="m1"}', values: 100x20}
      - {series: 'skep_certificate_expiry_timestamp_seconds{instance="m1"}', values: 2000x20}
      - {series: 'skep_certificate_lifetime_seconds{instance="m1"}', values: 86400x20}
      - {series: 'skep_managers{instance="m1"}', values: 3x20}
      - {series: 'skep_managers_reachable{instance="m1"}', values: 2x20}
      - {series: 'skep_call_duration_seconds_bucket{instance="m1",method="Control/GetNode",le="2.5"}', values: 0+9x20}
      - {series: 'skep_call_duration_seconds_bucket{instance="m1",method="Control/GetNode",le="+Inf"}', values: 0+9x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SkepReplicasMissing"}', value: 1}
          - {labels: '{alertname="SkepTasksWaitForData"}', value: 1}
          - {labels: '{alertname="SkepServiceRestarting"}', value: 1}
          - {labels: '{alertname="SkepUpdatePaused"}', value: 1}
          - {labels: '{alertname="SkepJobFailed"}', value: 1}
          - {labels: '{alertname="SkepNodeDown"}', value: 1}
          - {labels: '{alertname="SkepNodeTrouble"}', value: 1}
          - {labels: '{alertname="SkepDiskAlmostFull"}', value: 1}
          - {labels: '{alertname="SkepCertificateExpiring"}', value: 1}
          - {labels: '{alertname="SkepManagerUnreachable"}', value: 1}
          - {labels: '{alertname="SkepCallsSlow"}', value: 1}

  # A job between two tasks, a removed service and a manager with an old state fire no alert.
  - interval: 1m
    input_series:
      - {series: 'skep_manager_leader{instance="m1"}', values: 1x20}
      - {series: 'skep_service_replicas_desired{instance="m1",service="backup"}', values: 1x20}
      - {series: 'skep_service_replicas_running{instance="m1",service="backup"}', values: 0x20}
      - {series: 'skep_service_replicas_completed{instance="m1",service="backup"}', values: 0x20}
      - {series: 'skep_job_last_run_failed{instance="m1",service="backup"}', values: 0x20}
      - {series: 'skep_service_restarts_total{instance="m1",service="removed"}', values: 0+1x15 stale}
      - {series: 'skep_manager_leader{instance="m2"}', values: 0x20}
      - {series: 'skep_service_replicas_desired{instance="m2",service="web"}', values: 3x20}
      - {series: 'skep_service_replicas_running{instance="m2",service="web"}', values: 0x20}
      - {series: 'skep_service_replicas_completed{instance="m2",service="web"}', values: 0x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  # The only manager no longer answers.
  - interval: 1m
    input_series:
      - {series: 'skep_manager_leader{instance="m1"}', values: 1x5 stale}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SkepNoLeader"}', value: 1}

  # The backups and routes of the swarm `bad` fire their alerts, and those of `good` fire none.
  - interval: 1m
    input_series:
      - {series: 'skep_snapshot_overdue_timestamp_seconds{job="bad"}', values: 60x20}
      - {series: 'skep_snapshot_overdue_timestamp_seconds{job="good"}', values: 9000x20}
      - {series: 'skep_snapshot_failures{job="bad"}', values: 3x20}
      - {series: 'skep_snapshot_failures{job="good"}', values: 0x18 1 0}
      - {series: 'skep_snapshot_check_failed{job="bad"}', values: 1x20}
      - {series: 'skep_snapshot_check_failed{job="good"}', values: 0x20}
      - {series: 'skep_backup_state_failed{job="bad"}', values: 1x20}
      - {series: 'skep_backup_state_failed{job="good"}', values: 0x20}
      - {series: 'skep_backup_target_read_only{job="bad"}', values: 1x20}
      - {series: 'skep_backup_target_read_only{job="good"}', values: 0x20}
      - {series: 'skep_route_failed{job="bad"}', values: 1x20}
      - {series: 'skep_route_failed{job="good"}', values: 0x20}
      - {series: 'skep_route_certificate_expiry_timestamp_seconds{job="bad"}', values: 0x20}
      - {series: 'skep_route_certificate_expiry_timestamp_seconds{job="good"}', values: 9000x20}
      - {series: 'skep_route_certificate_late{job="bad"}', values: 1x20}
      - {series: 'skep_route_certificate_late{job="good"}', values: 0x20}
      - {series: 'skep_edge_requests_total{job="bad",service="web",code="2xx"}', values: 0+90x20}
      - {series: 'skep_edge_requests_total{job="good",service="web",code="2xx"}', values: 0+99x20}
      - {series: 'skep_edge_requests_total{job="bad",service="web",code="5xx"}', values: 0+10x20}
      - {series: 'skep_edge_requests_total{job="good",service="web",code="5xx"}', values: 0+1x20}
      - {series: 'skep_edge_request_duration_seconds_bucket{job="bad",service="web",le="1"}', values: 0x20}
      - {series: 'skep_edge_request_duration_seconds_bucket{job="good",service="web",le="1"}', values: 0+9x20}
      - {series: 'skep_edge_request_duration_seconds_bucket{job="bad",service="web",le="5"}', values: 0+9x20}
      - {series: 'skep_edge_request_duration_seconds_bucket{job="good",service="web",le="5"}', values: 0+9x20}
      - {series: 'skep_edge_request_duration_seconds_bucket{job="bad",service="web",le="+Inf"}', values: 0+9x20}
      - {series: 'skep_edge_request_duration_seconds_bucket{job="good",service="web",le="+Inf"}', values: 0+9x20}
      # The slow requests of the swarm `idle` wait for a stack that wakes.
      - {series: 'skep_edge_request_duration_seconds_bucket{job="idle",service="web",le="1"}', values: 0x20}
      - {series: 'skep_edge_request_duration_seconds_bucket{job="idle",service="web",le="5"}', values: 0+1x20}
      - {series: 'skep_edge_request_duration_seconds_bucket{job="idle",service="web",le="+Inf"}', values: 0+1x20}
      - {series: 'skep_service_asleep{job="idle",service="web"}', values: 1x15 0x5}
      - {series: 'skep_manager_node_edge_failed{job="edge"}', values: 1x20}
      - {series: 'skep_route_failed{job="edge"}', values: 1x20}
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{job="bad",alertname="SkepSnapshotOverdue"}', value: 1}
          - {labels: '{job="bad",alertname="SkepSnapshotFailing"}', value: 1}
          - {labels: '{job="bad",alertname="SkepSnapshotCheckFailed"}', value: 1}
          - {labels: '{job="bad",alertname="SkepStateNotSaved"}', value: 1}
          - {labels: '{job="bad",alertname="SkepBackupTargetReadOnly"}', value: 1}
          - {labels: '{job="edge",alertname="SkepEdgeFailed"}', value: 1}
          - {labels: '{job="bad",alertname="SkepRouteFailed"}', value: 1}
          - {labels: '{job="bad",alertname="SkepRouteCertificateMissing"}', value: 1}
          - {labels: '{job="bad",alertname="SkepRouteCertificateLate"}', value: 1}
          - {labels: '{job="bad",alertname="SkepRequestsFailing"}', value: 1}
          - {labels: '{job="bad",alertname="SkepRequestsSlow"}', value: 1}
