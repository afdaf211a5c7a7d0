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
