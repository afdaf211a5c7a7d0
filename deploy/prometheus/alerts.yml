# Alert rules for Skep. Scrape all managers of a swarm in one job; docs/monitoring.md has an example.
#
# The rules about services and nodes read only the leader, because another manager can be behind.
# They drop the label `instance`, so that an alert outlasts a change of leader.
groups:
  - name: skep-services
    rules:
      - alert: SkepReplicasMissing
        expr: >-
          max without (instance) (
            skep_service_replicas_desired - skep_service_replicas_running - skep_service_replicas_completed > 0
            unless skep_job_last_run_failed
            and on (job, instance) skep_manager_leader == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Service {{ $labels.service }} lacks {{ $value }} of its replicas"
          description: "`skep service ps {{ $labels.service }}` shows the reason."

      - alert: SkepTasksWaitForData
        expr: >-
          max without (instance) (
            skep_service_tasks_waiting_for_data > 0
            and on (job, instance) skep_manager_leader == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Service {{ $labels.service }} waits for the node that has its data"
          description: "`skep service ps {{ $labels.service }}` names the node and your choices."

      - alert: SkepServiceRestarting
        expr: >-
          max without (instance) (
            increase(skep_service_restarts_total[15m]) > 4
            and skep_service_replicas_desired > 0
            and on (job, instance) skep_manager_leader == 1)
        labels: {severity: warning}
        annotations:
          summary: "The tasks of service {{ $labels.service }} end again and again"
          description: "`skep service logs {{ $labels.service }}` shows their output."

      - alert: SkepUpdatePaused
        expr: >-
          max without (instance) (
            skep_service_update_state{state=~"paused|rollback_paused"} == 1
            and on (job, instance) skep_manager_leader == 1)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The update of service {{ $labels.service }} is paused"
          description: "Read `skep service ps {{ $labels.service }}`, then resume the update or roll it back."

      - alert: SkepJobFailed
        expr: >-
          max without (instance) (
            skep_job_last_run_failed == 1
            and on (job, instance) skep_manager_leader == 1)
        labels: {severity: warning}
        annotations:
          summary: "The last run of job {{ $labels.service }} has failed"
          description: "`skep service runs {{ $labels.service }}` shows the reason."

  - name: skep-nodes
    rules:
      - alert: SkepNodeDown
        expr: >-
          max without (instance) (
            skep_manager_node_state{state="down"} == 1
            and on (job, instance) skep_manager_leader == 1)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} is down"
          description: "Start it, or remove it with `skep node rm {{ $labels.node_id }}`."

      - alert: SkepNodeTrouble
        expr: >-
          max without (instance) (
            skep_manager_node_trouble == 1
            and on (job, instance) skep_manager_leader == 1)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} cannot start tasks"
          description: "`skep info` on this node shows the reason."

      - alert: SkepDiskAlmostFull
        expr: >-
          max without (instance) (
            skep_manager_node_disk_available_bytes / skep_manager_node_disk_size_bytes < 0.1
            and on (job, instance) skep_manager_leader == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} has {{ $value | humanizePercentage }} of its disk left"
          description: "`skep system df` on this node shows what uses the space."

      - alert: SkepCertificateExpiring
        expr: skep_certificate_expiry_timestamp_seconds - time() < 0.1 * skep_certificate_lifetime_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "node: connect it to a leader. root: run `skep swarm ca --rotate`. api: replace the file."

  - name: skep-managers
    rules:
      # The second part fires if no manager answers at all, for one day.
      - alert: SkepNoLeader
        expr: >-
          max by (job) (skep_manager_leader) == 0
          or (max by (job) (max_over_time(skep_manager_leader[1d])) unless max by (job) (skep_manager_leader))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The swarm {{ $labels.job }} has no leader"
          description: "Tasks run on, but none is replaced. Start or unlock the managers; `skep info` names them."

      - alert: SkepManagerUnreachable
        expr: >-
          max without (instance) (
            skep_managers - skep_managers_reachable > 0
            and on (job, instance) skep_manager_leader == 1)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The leader does not reach {{ $value }} of the managers"
          description: "`skep node ls` shows them. Without a majority, the swarm cannot change."

      - alert: SkepCallsSlow
        expr: >-
          histogram_quantile(0.9, sum without (method, result) (
            rate(skep_call_duration_seconds_bucket{method=~"Control/.*"}[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A tenth of the calls to {{ $labels.instance }} take more than a second"
          description: "Check the disks of the managers, and the network between them."

  - name: skep-backups
    rules:
      - alert: SkepSnapshotOverdue
        expr: >-
          max without (instance) (
            skep_snapshot_overdue_timestamp_seconds > 0 < time())
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Volume {{ $labels.volume }} has missed two snapshots to {{ $labels.target }}"
          description: "`skep problems` shows the reason."

      - alert: SkepSnapshotFailing
        expr: >-
          max without (instance) (
            skep_snapshot_failures > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The snapshots of volume {{ $labels.volume }} to {{ $labels.target }} fail"
          description: "`skep problems` shows the reason."

      - alert: SkepSnapshotCheckFailed
        expr: >-
          max without (instance) (
            skep_snapshot_check_failed == 1)
        labels: {severity: critical}
        annotations:
          summary: "The snapshots of volume {{ $labels.volume }} in {{ $labels.target }} cannot be read back"
          description: "`skep problems` shows the reason."

      - alert: SkepStateNotSaved
        expr: >-
          max without (instance) (
            skep_backup_state_failed == 1 or time() - skep_backup_state_last_success_timestamp_seconds > 3 * 3600)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The state of the swarm is not saved in {{ $labels.target }}"
          description: "`skep problems` shows the reason."

      - alert: SkepBackupTargetReadOnly
        expr: >-
          max without (instance) (
            skep_backup_target_read_only == 1)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The restored swarm saves nothing in {{ $labels.target }}"
          description: "If the former swarm is gone, run `skep backup-target resume {{ $labels.target }}`."

  - name: skep-routes
    rules:
      - alert: SkepEdgeFailed
        expr: >-
          max without (instance) (
            skep_manager_node_edge_failed == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The edge of node {{ $labels.node }} does not work"
          description: "`skep problems` shows the reason."

      - alert: SkepRouteFailed
        expr: >-
          max without (instance) (
            skep_route_failed == 1 unless on (job) skep_manager_node_edge_failed)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Route {{ $labels.url }} does not work"
          description: "`skep problems` shows the reason."

      - alert: SkepRouteCertificateMissing
        expr: >-
          max without (instance) (
            skep_route_certificate_expiry_timestamp_seconds < time())
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.host }} has no valid certificate"
          description: "`skep problems` shows the reason."

      - alert: SkepRouteCertificateLate
        expr: >-
          max without (instance) (
            skep_route_certificate_late == 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.host }} is not renewed"
          description: "`skep problems` shows the reason."

      - alert: SkepRequestsFailing
        expr: >-
          sum by (job, service) (rate(skep_edge_requests_total{service!="",code="5xx"}[5m]))
          / sum by (job, service) (rate(skep_edge_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests for {{ $labels.service }} fail"
          description: "`skep route logs {{ $labels.service }}` shows the requests."

      - alert: SkepRequestsSlow
        expr: >-
          histogram_quantile(0.9, sum by (job, service, le) (
            rate(skep_edge_request_duration_seconds_bucket{service!=""}[5m]))) > 2.5
          unless on (job, service) max_over_time(skep_service_asleep[10m]) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A tenth of the requests for {{ $labels.service }} take more than 2.5 seconds"
          description: "`skep route logs {{ $labels.service }}` shows the requests."
